"""The job of scale_model.py: Trainer with FSDP2 in bf16 and sharded saves, whose steps mostly sleep.

Each rank appends to marks.jsonl when a step begins (`begin`) and ends (`step`).
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

MARKS = Path("marks.jsonl")
OUTPUT = "storage/trainer"
LARGE_STEP_S = 10.0

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--step-seconds", type=float, required=True)
options = parser.parse_args()

if "ZRUN_RUN_DIR" in os.environ:
    from zrun.restart.saves import save_interval

    # The limits of `every: auto` are minutes, and must shrink with the model's time.
    save_interval.SHORTEST_S *= options.step_seconds / LARGE_STEP_S
    save_interval.LONGEST_S *= options.step_seconds / LARGE_STEP_S


def mark(name: str, step: int, **fields: float) -> None:
    place = {"pid": os.getpid(), "rank": int(os.environ["RANK"]), "node": os.environ["SLURMD_NODENAME"]}
    with MARKS.open("a") as file:
        file.write(json.dumps({"mark": name, "step": step, "t": time.time(), **place, **fields}) + "\n")


class Pace(TrainerCallback):
    """Sleeps away what the computation leaves of a step. Whatever happens between two steps adds to the time."""

    def on_step_begin(self, _args, state, _control, **_):
        self.deadline = time.monotonic() + options.step_seconds
        mark("begin", state.global_step + 1)

    def on_step_end(self, _args, state, _control, model, **_):
        checksum = sum(weight.detach().to_local().cpu().double().sum().item() for weight in model.parameters())
        time.sleep(max(0.0, self.deadline - time.monotonic()))
        mark("step", state.global_step, checksum=checksum)


arguments = TrainingArguments(
    OUTPUT,
    max_steps=options.steps,
    save_steps=options.steps,
    bf16=True,
    per_device_train_batch_size=1,
    dataloader_num_workers=1,
    dataloader_multiprocessing_context="fork",  # a fork server's imports would not shrink with the model's time
    disable_tqdm=True,
    report_to="none",
    fsdp=True,
    fsdp_config={"version": 2, "state_dict_type": "SHARDED_STATE_DICT"},
)
set_seed(0)
config = LlamaConfig(vocab_size=768, hidden_size=192, intermediate_size=768, num_hidden_layers=1, num_attention_heads=3)
samples = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(config.vocab_size, (10_000, 4)).tolist()]

trainer = Trainer(LlamaForCausalLM(config), arguments, train_dataset=samples, callbacks=[Pace()])
trainer.train()
trainer.accelerator.end_training()
