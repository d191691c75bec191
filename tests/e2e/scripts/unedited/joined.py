"""`joined.py SHORT_RANK SECONDS`: uneven data under DDP's Join. One rank stays joined that long in the second epoch.

Each rank saves a file after each epoch. The first attempt is killed in the third.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
batches = 20 if rank == int(sys.argv[1]) else 100
loader = DataLoader(torch.randn(4 * batches, 8), batch_size=4, num_workers=1, multiprocessing_context="fork")

model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
checkpoint = Path(f"checkpoint-{rank}.pt")
first_epoch = 0
if checkpoint.exists():
    state = torch.load(checkpoint)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    torch.set_rng_state(state["generator"])
    first_epoch = state["epoch"] + 1

for epoch in range(first_epoch, 4):
    with model.join():
        for index, batch in enumerate(loader):
            if (first_epoch, epoch, index) == (0, 2, 60):
                os.kill(os.getpid(), signal.SIGKILL)
            time.sleep(float(sys.argv[2]) / 80 if epoch == 1 else 0.02)
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "generator": torch.get_rng_state()}
    torch.save({**state, "epoch": epoch}, checkpoint)
dist.destroy_process_group()
