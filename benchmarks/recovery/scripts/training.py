"""A tiny GPT-2 under Trainer, which resumes from its newest checkpoint. It is the same under every launcher."""

from pathlib import Path

import torch
import workload
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint


class Device(TrainerCallback):
    def on_step_begin(self, _args, state, _control, **_) -> None:
        workload.wait_for_device(state.global_step + 1)

    def on_step_end(self, _args, state, _control, **_) -> None:
        workload.mark("step", state.global_step)


def main() -> None:
    set_seed(0)
    config = GPT2Config(vocab_size=256, n_positions=32, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(256, (4096, 32))]
    arguments = TrainingArguments(
        "trained",
        max_steps=workload.STEPS,
        per_device_train_batch_size=2,
        save_steps=workload.SAVE_EVERY,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to="none",
    )
    trainer = Trainer(model=GPT2LMHeadModel(config), args=arguments, train_dataset=data, callbacks=[Device()])
    newest = get_last_checkpoint(arguments.output_dir) if Path(arguments.output_dir).is_dir() else None
    trainer.train(resume_from_checkpoint=newest)
