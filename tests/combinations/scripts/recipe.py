"""What the four loops share: their options, the model, the data, the schedule and the sharding. Does not use zrun."""

import argparse
import json
import os
import sys
from pathlib import Path

import torch

parser = argparse.ArgumentParser()
parser.add_argument("--sharding")
parser.add_argument("--weights")
parser.add_argument("--data")
parser.add_argument("--dropout", type=float)
parser.add_argument("--save-steps", type=int)
options, _ = parser.parse_known_args()  # a loop may add options of its own

RANK = int(os.environ["RANK"])
WORLD = int(os.environ["WORLD_SIZE"])
SAMPLES = 36
EPOCHS = 3
RATE = 0.01
DEVICE_BATCH = 3
"""Trainer and Lightning keep this on any number of ranks."""
GLOBAL_BATCH = 6
"""The hand-written loops keep this instead."""
WORKERS = 0 if options.data == "list" else 2
USES_ZERO = options.sharding.startswith("zero")

if not USES_ZERO:
    # As for a user who has not installed it. Accelerate would spend seconds on importing it.
    sys.modules.setdefault("deepspeed", None)


def load_model():
    """Each kind of weights has its own architecture."""
    from transformers import AutoModelForCausalLM

    torch.manual_seed(0)
    load = AutoModelForCausalLM.from_pretrained
    if options.weights == "float32":
        return load("inputs/gpt2", attn_pdrop=options.dropout).train()
    if options.weights == "bf16":
        return load("inputs/qwen3", attention_dropout=options.dropout, dtype=torch.bfloat16).train()

    import peft

    adapter = peft.LoraConfig(task_type="CAUSAL_LM", r=4, lora_dropout=options.dropout)
    return peft.get_peft_model(load("inputs/llama"), adapter).train()


def load_data():
    if options.data != "stream":
        return json.loads(Path("inputs/rows.json").read_text())

    import datasets

    shards = sorted(str(path) for path in Path("inputs").glob("*.parquet"))
    return datasets.IterableDataset.from_parquet(shards)


def collate(rows):
    tokens = torch.tensor([row["input_ids"] for row in rows])
    return {"input_ids": tokens, "labels": tokens.clone()}


def total_steps(global_batch):
    return EPOCHS * SAMPLES // global_batch


def make_optimizer(model):
    return torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], lr=RATE)


def make_scheduler(optimizer, steps):
    """Trainer's default: a straight line down to zero."""
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0.0, 1 - step / steps))


def layers(model):
    return [module for module in model.modules() if type(module).__name__ in model._no_split_modules]


def shard_by_layer(model, mesh=None):
    from torch.distributed.fsdp import fully_shard

    for layer in layers(model):
        fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def wrap(model):
    """Apply one of torch's own strategies."""
    from torch.distributed.fsdp import FullyShardedDataParallel
    from torch.distributed.fsdp.wrap import ModuleWrapPolicy

    if options.sharding == "ddp":
        return torch.nn.parallel.DistributedDataParallel(model)
    if options.sharding == "fsdp1":
        policy = ModuleWrapPolicy({type(layer) for layer in layers(model)})
        return FullyShardedDataParallel(model, auto_wrap_policy=policy, use_orig_params=True)
    return shard_by_layer(model)


def zero_config(device_batch):
    return {
        "train_micro_batch_size_per_gpu": device_batch,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": options.weights == "bf16"},
        "zero_optimization": {
            "stage": int(options.sharding.removeprefix("zero")),
            "reduce_bucket_size": 100_000,
            "allgather_bucket_size": 100_000,
            "stage3_param_persistence_threshold": 100,
        },
    }
