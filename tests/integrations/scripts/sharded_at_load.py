"""Trainer trains a tiny Llama that `from_pretrained` has sharded, and writes a digest of each rank's weights.

Trainer refuses to save the optimizer of such a model, so the script saves only weights, and cannot resume by itself.
"""

import argparse
import hashlib
import os
import signal
import time
from pathlib import Path

import torch
from transformers import LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments
from transformers.distributed import DistributedConfig

STEPS_BEFORE_THE_KILL = 10

parser = argparse.ArgumentParser()
parser.add_argument("model")
parser.add_argument("size", choices=["fsdp_size", "tp_size"])
parser.add_argument("--kill", action="store_true", help="once, on rank 1")
options = parser.parse_args()


class Probe(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        time.sleep(0.2 if options.kill else 0)  # snapshots take a share of the training's time
        is_due = (state.global_step, args.process_index) == (STEPS_BEFORE_THE_KILL, 1)
        if options.kill and is_due and not Path("fault").exists():
            Path("fault").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_step_end(self, args, state, control, model, **_):
        shards = [getattr(parameter, "_local_tensor", parameter).tolist() for parameter in model.parameters()]
        with Path(f"weights-{args.process_index}").open("a") as file:
            print(state.global_step, hashlib.sha256(repr(shards).encode()).hexdigest(), file=file)


arguments = TrainingArguments(
    "out",
    max_steps=16,
    save_steps=4,
    save_only_model=True,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    use_cpu=not torch.cuda.is_available(),
    report_to=[],
    disable_tqdm=True,
)
torch.manual_seed(0)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (256, 8))]
model = LlamaForCausalLM.from_pretrained(options.model, distributed_config=DistributedConfig(**{options.size: 2}))
projection = model.model.layers[0].mlp.up_proj.weight
assert projection.to_local().numel() * 2 == projection.numel()
Trainer(model, arguments, train_dataset=rows, callbacks=[Probe()]).train()
