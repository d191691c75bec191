"""The manual's loop with Session and Loader."""

import os

import torch
import torch.distributed as dist

from zrun.worker import Loader, Session

import witness  # isort: skip - after the libraries, so that standbys preload those

device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
if device.type == "cuda":
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
net = witness.network().to(device)
model = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=witness.BUCKET_MB)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, witness.STEPS)
loader = Loader(witness.Samples(), global_batch=witness.BATCH * witness.WORLD)
witness.sets_up()

with Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader) as run:
    for batch in run.steps(total=witness.STEPS):
        witness.begins(run.step, batch["index"])
        (witness.loss(model, batch["features"].to(device)) * run.weight).backward()
        optimizer.step()
        witness.completes(run.step)
        scheduler.step()
        optimizer.zero_grad()
        witness.evaluates(run.step)
witness.finishes(net)
dist.destroy_process_group()
