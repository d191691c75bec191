"""An unedited script for transformers' Trainer."""

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

import recipe  # isort: skip - after the libraries, so that standbys preload those
import witness  # isort: skip


class RecordingTrainer(Trainer):
    def training_step(self, model, inputs, num_items_in_batch=None):
        witness.begins(self.state.global_step + 1, inputs["input_ids"], self.optimizer)
        return super().training_step(model, inputs, num_items_in_batch)


class Record(TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        witness.completes(state.global_step + 1)


if __name__ == "__main__":
    options = recipe.options
    if recipe.USES_ZERO:
        settings = {"deepspeed": recipe.zero_config("auto")}
    elif options.sharding == "ddp":
        settings = {"ddp_find_unused_parameters": False}
    else:
        settings = {"fsdp": True, "fsdp_config": {"version": int(options.sharding.removeprefix("fsdp"))}}
    if options.data == "stream":
        settings["max_steps"] = recipe.total_steps(recipe.DEVICE_BATCH * recipe.WORLD)

    arguments = TrainingArguments(
        "output",
        num_train_epochs=recipe.EPOCHS,
        per_device_train_batch_size=recipe.DEVICE_BATCH,
        learning_rate=recipe.RATE,
        bf16=options.weights == "bf16",
        dataloader_num_workers=recipe.WORKERS,
        save_steps=options.save_steps,
        disable_tqdm=True,
        report_to="none",
        **settings,
    )
    trainer = RecordingTrainer(
        recipe.load_model(), arguments, recipe.collate, train_dataset=recipe.load_data(), callbacks=[Record()]
    )
    trainer.train()
    witness.finishes(trainer.model_wrapped)
    torch.distributed.destroy_process_group()
