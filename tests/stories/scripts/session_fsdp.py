"""The manual's loop with Session and Loader, on GPUs with FSDP2."""

import os

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from zrun.worker import Loader, Session

import witness  # isort: skip - after the libraries, so that standbys preload those

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
model = fully_shard(witness.network().cuda())
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, witness.STEPS)
loader = Loader(witness.Samples(), global_batch=witness.BATCH * witness.WORLD)
witness.sets_up()

with Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader) as run:
    for batch in run.steps(total=witness.STEPS):
        witness.begins(run.step, batch["index"])
        (witness.loss(model, batch["features"].cuda()) * run.weight).backward()
        optimizer.step()
        witness.completes(run.step)
        scheduler.step()
        optimizer.zero_grad()
witness.finishes(witness.gather(model, witness.network().cuda()))
dist.destroy_process_group()
