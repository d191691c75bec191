"""A Trainer script that knows nothing of zrun, and does not resume by itself."""

import tempfile

import torch
import transformers
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

import recipe  # isort: skip - after the libraries, so that standbys preload those
import witness  # isort: skip

options = recipe.options


class Witness(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        witness.begins(state.global_step + 1)

    def on_step_end(self, args, state, control, **_):
        witness.completes(state.global_step)
        if state.global_step >= options.steps:
            control.should_training_stop = True

    def on_save(self, args, state, control, **_):
        free, total = torch.cuda.mem_get_info()
        witness.note("save", step=state.global_step, used_share=1 - free / total)


class RecordingTrainer(Trainer):
    def training_step(self, *args, **kwargs):
        loss = super().training_step(*args, **kwargs)
        witness.computes(self.state.global_step + 1, loss)
        return loss

    def _get_train_sampler(self, *args, **kwargs):
        if witness.PLANNED_FAULT in {"loader", "token"}:
            return torch.utils.data.SequentialSampler(self.train_dataset)
        return super()._get_train_sampler(*args, **kwargs)


def collate(rows):
    tokens = torch.stack(rows)
    return {"input_ids": tokens, "labels": tokens}


def make_llama():
    config = LlamaConfig(
        vocab_size=recipe.VOCABULARY,
        hidden_size=options.width,
        intermediate_size=4 * options.width,
        num_hidden_layers=options.layers,
        num_attention_heads=options.width // recipe.HEAD_WIDTH,
        attention_dropout=0.1,
        use_cache=False,
    )
    return LlamaForCausalLM(config)


def with_qlora(model):
    import peft

    quantization = transformers.BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=recipe.DTYPE,
    )
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(folder)
        model = LlamaForCausalLM.from_pretrained(folder, quantization_config=quantization, device_map={"": 0})
    # The optimizer quantizes only the state of tensors with at least 4096 elements.
    adapters = peft.LoraConfig(r=32, lora_dropout=0.1, target_modules="all-linear", task_type="CAUSAL_LM")
    return peft.get_peft_model(peft.prepare_model_for_kbit_training(model), adapters)


def main():
    recipe.prepare_gpu(for_framework=True)
    ballast = recipe.allocate_ballast()
    witness.note("ballast", size=ballast.nbytes)
    settings = {options.precision: True}
    if options.sharding == "fsdp2":
        settings |= {"fsdp": "full_shard auto_wrap", "fsdp_config": {"version": 2}}
    if options.sharding == "zero3":
        settings |= {"deepspeed": recipe.deepspeed_config()}
    if options.qlora:
        settings |= {"optim": "adamw_bnb_8bit", "gradient_checkpointing": True}
    if options.compile:
        settings |= {"torch_compile": True, "torch_compile_mode": options.compile}
    arguments = TrainingArguments(
        "output",
        max_steps=recipe.PLANNED_STEPS,
        per_device_train_batch_size=recipe.BATCH,
        learning_rate=recipe.RATE,
        save_steps=options.save_every,
        save_total_limit=1,
        dataloader_num_workers=2,
        remove_unused_columns=False,
        disable_tqdm=True,
        report_to="none",
        **settings,
    )

    transformers.set_seed(0)
    model = with_qlora(make_llama()) if options.qlora else make_llama()
    RecordingTrainer(
        model, arguments, train_dataset=recipe.Tokens(), data_collator=collate, callbacks=[Witness()]
    ).train()
    witness.finishes(model)


if __name__ == "__main__":
    main()
