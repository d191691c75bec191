"""Trains a small next-byte model on the Python language reference with DeepSpeed ZeRO."""

import argparse
import os
from pydoc_data.topics import topics

import torch
from torch import nn

from zrun.worker import Loader, Session

CONTEXT, GLOBAL_BATCH, MICRO_BATCH = 8, 192, 16


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stage", type=int, choices=(1, 2, 3), default=2)
    parser.add_argument("--steps", type=int, default=200)
    args = parser.parse_args()

    use_gpus = torch.cuda.is_available()
    if not use_gpus:
        os.environ["DS_ACCELERATOR"] = "cpu"
    elif torch.cuda.device_count() < int(os.environ.get("LOCAL_WORLD_SIZE", "1")):
        # NCCL lets ranks share a GPU only if it takes them for different hosts. That is slow, and only for a demo.
        os.environ["NCCL_HOSTID"] = f"rank-{os.environ['RANK']}"
        os.environ["LOCAL_RANK"] = str(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())  # DeepSpeed's GPU
    import deepspeed  # it reads that variable at its import

    if not use_gpus:
        deepspeed.ops.__compatible_ops__ = {"deepspeed_shm_comm": False}  # use gloo, and compile nothing
    deepspeed.init_distributed()

    model = nn.Sequential(
        nn.Embedding(256, 16), nn.Flatten(), nn.Linear(16 * CONTEXT, 128), nn.GELU(), nn.Linear(128, 256)
    )
    config = {
        "train_batch_size": GLOBAL_BATCH,  # DeepSpeed derives the accumulation steps for any number of ranks
        "train_micro_batch_size_per_gpu": MICRO_BATCH,
        "bf16": {"enabled": True},
        "zero_optimization": {"stage": args.stage, "reduce_bucket_size": 100_000},
        "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.01, "warmup_num_steps": 10}},
    }
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)

    windows = torch.tensor(list("".join(topics.values()).encode())).unfold(0, CONTEXT + 1, 1)
    loader = Loader(windows, global_batch=GLOBAL_BATCH, micro_batch=MICRO_BATCH)

    with Session(model=engine, data=loader) as run:  # includes the engine's optimizer and scheduler
        for batch in run.steps(total=args.steps):
            total = 0.0
            for part in run.micro(batch):
                tokens = part.to(engine.device)
                loss = nn.functional.cross_entropy(engine(tokens[:, :-1]).float(), tokens[:, -1]) * run.weight
                total += loss.detach()
                engine.backward(loss * engine.gradient_accumulation_steps())  # which DeepSpeed divides by
                engine.step()
            run.report(loss=total)
            if run.step % 20 == 0 and engine.global_rank == 0:
                print(f"step {engine.global_steps} loss {total:.3f}")
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
