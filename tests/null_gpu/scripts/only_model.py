"""Trainer with FSDP2 in bf16, whose saves hold only the weights. Under zrun, it is killed and then preempted."""

import os
import signal
import time

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

ATTEMPT = int(os.environ.get("ZRUN_ATTEMPT", "0"))
SIGNALS = {(1, 7): signal.SIGKILL, (2, 11): signal.SIGTERM}


class Faults(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if args.process_index == 1 and (number := SIGNALS.get((ATTEMPT, state.global_step))):
            os.kill(os.getpid(), number)
        if ATTEMPT == 2 and state.global_step >= 11:
            time.sleep(1)  # the training must outlast the stop's negotiation


if __name__ == "__main__":
    arguments = TrainingArguments(
        "out",
        max_steps=25,
        save_steps=5,
        save_only_model=True,
        bf16=True,
        dataloader_num_workers=1,
        disable_tqdm=True,
        fsdp=True,
        fsdp_config={"version": 2},
    )
    set_seed(0)
    config = LlamaConfig(
        vocab_size=64, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2
    )
    samples = [{"input_ids": row, "labels": row} for row in torch.randint(64, (500, 8))]
    trainer = Trainer(LlamaForCausalLM(config), arguments, train_dataset=samples, callbacks=[Faults()])
    trainer.accelerator.wait_for_everyone()
    trainer.train(resume_from_checkpoint=get_last_checkpoint("out"))
    trainer.save_model()
    trainer.accelerator.wait_for_everyone()
    trainer.accelerator.end_training()
