"""An unedited script for transformers' Trainer with FSDP2, which needs GPUs."""

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

import witness  # isort: skip - after the libraries, so that standbys preload those


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = witness.network()

    def forward(self, features, index):
        witness.begins(trainer.state.global_step + 1, index)
        return {"loss": witness.loss(self.net, features)}


class Record(TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        witness.completes(state.global_step + 1)


arguments = TrainingArguments(
    "output",
    num_train_epochs=witness.EPOCHS,
    per_device_train_batch_size=witness.BATCH,
    learning_rate=0.01,
    save_steps=witness.SAVE_STEPS,
    save_total_limit=2,
    fsdp=True,
    fsdp_config={"version": 2, "auto_wrap_policy": "NO_WRAP", "cpu_ram_efficient_loading": False},
    report_to="none",
)
trainer = Trainer(model=Model(), args=arguments, train_dataset=witness.Samples(), callbacks=[Record()])
witness.sets_up()
trainer.train()
witness.finishes(witness.gather(trainer.model, Model().cuda()))
torch.distributed.destroy_process_group()
