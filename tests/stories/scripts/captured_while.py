"""An unedited `while` loop with FSDP2 and an endless generator, for --capture-loop. It saves nothing, and needs GPUs."""

import os

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import witness  # isort: skip - after the libraries, so that standbys preload those


def endless(loader):
    epoch = 0
    while True:
        loader.sampler.set_epoch(epoch)
        yield from loader
        epoch += 1


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
model = fully_shard(witness.network().cuda())
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
samples = witness.Samples()
batches = endless(DataLoader(samples, witness.BATCH, sampler=DistributedSampler(samples)))
witness.sets_up()

step = 0
while step < witness.STEPS:
    step += 1
    batch = next(batches)
    witness.begins(step, batch["index"])
    optimizer.param_groups[0]["lr"] *= 0.999
    optimizer.zero_grad()
    witness.loss(model, batch["features"].cuda()).backward()
    optimizer.step()
    witness.completes(step)
witness.finishes(witness.gather(model, witness.network().cuda()))
dist.destroy_process_group()
