"""An unedited DDP script with a BatchNorm and more buckets than the heartbeat's ring has slots.

Attempt 1 has uneven data, and in attempt 2 rank 0 validates alone. Attempt 3 is healthy, but pauses under DDP's Join,
and while a collective of another group is pending.
"""

import os
import time

import torch
import torch.distributed as dist
from torch import nn

PAUSE_S = 3.5

dist.init_process_group("gloo")
side = dist.new_group()
rank = dist.get_rank()
attempt = int(os.environ["ZRUN_ATTEMPT"])
layers = nn.Sequential(nn.BatchNorm1d(8), *(nn.Linear(8, 8, bias=False) for _ in range(80)))
model = nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=1e-4, broadcast_buffers=attempt > 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)


def train(steps, pause_at=None):
    for step in range(steps):
        optimizer.zero_grad()
        loss = model(torch.randn(4, 8)).square().mean()
        time.sleep(PAUSE_S if step == pause_at else 0.0)
        loss.backward()  # BACKWARD
        optimizer.step()


if attempt == 1:
    train(25 if rank else 26)
    model.eval()
elif attempt == 2:
    train(30)
    if rank == 0:
        model.eval()
        with torch.no_grad():
            model(torch.ones(4, 8))  # VALIDATION
else:
    pending = dist.barrier(side, async_op=True) if rank == 0 else None
    with model.join():
        train(30 if rank else 35, pause_at=32)
    train(2, pause_at=1 if rank else None)
    (pending or dist.barrier(side, async_op=True)).wait()
dist.barrier()  # BARRIER
