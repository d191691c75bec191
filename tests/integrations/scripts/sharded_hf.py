"""Trainer shards a tiny Llama in bf16 on GPUs, saves every 4 steps, and writes a digest of each rank's weights."""

import argparse
import gc
import hashlib
import os
import signal
import time
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

FAULT_STEP = 11
ZERO = {"train_micro_batch_size_per_gpu": "auto", "gradient_accumulation_steps": "auto", "bf16": {"enabled": True}}
SHARDINGS = {
    "fsdp1": {"fsdp": True, "fsdp_config": {"version": 1, "use_orig_params": True}},
    "zero2": {"deepspeed": ZERO | {"zero_optimization": {"stage": 2, "reduce_bucket_size": 10_000}}},
    "zero3": {"deepspeed": ZERO | {"zero_optimization": {"stage": 3, "reduce_bucket_size": 10_000}}},
}

parser = argparse.ArgumentParser()
parser.add_argument("sharding", choices=SHARDINGS)
parser.add_argument("--fault", choices=["kill", "pause"], help="once, on rank 1; a pause lasts until the rank is ended")
parser.add_argument("--timed-every", type=float, help="seconds that stand for zrun's default interval")
options = parser.parse_args()

if options.timed_every:
    from zrun.restart.saves import save_interval

    save_interval.LONGEST_S = options.timed_every


def local_weights(model):
    tensors = [getattr(parameter, "ds_tensor", parameter) for parameter in model.parameters()]
    return [getattr(tensor, "_local_tensor", tensor).detach() for tensor in tensors]


class Faults(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        time.sleep(options.timed_every or 0)
        if options.fault and (state.global_step, args.process_index) == (FAULT_STEP, 1) and not Path("fault").exists():
            Path("fault").touch()
            while options.fault == "pause":
                signal.pause()
            os.kill(os.getpid(), signal.SIGKILL)


gc.freeze()  # DeepSpeed collects garbage many times per engine
arguments = TrainingArguments(
    "out",
    max_steps=14,
    save_steps=1 if options.timed_every else 4,
    per_device_train_batch_size=4 // int(os.environ["WORLD_SIZE"]),
    learning_rate=0.01,
    bf16=True,
    report_to=[],
    disable_tqdm=True,
    **SHARDINGS[options.sharding],
)
torch.manual_seed(0)
config = LlamaConfig(vocab_size=64, hidden_size=32, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
model = LlamaForCausalLM(config).bfloat16()
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (256, 8))]
Trainer(model, arguments, train_dataset=rows, callbacks=[Faults()]).train()

values = repr([tensor.tolist() for tensor in local_weights(model)])
Path(f"weights-{arguments.process_index}").write_text(hashlib.sha256(values.encode()).hexdigest())
