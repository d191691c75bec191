"""`waits.py STALL_S SAVE_S`: rank 1 waits for a lock in step 20, and the last save waits for slow storage."""

import fcntl
import os
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

STALL_S, SAVE_S = map(float, sys.argv[1:])


class SlowStorage(dcp.FileSystemWriter):
    def write_data(self, plan, planner):
        time.sleep(SAVE_S)
        return super().write_data(plan, planner)


def wait_for_lock():
    with Path(__file__).open() as holder, Path(__file__).open() as waiter:
        fcntl.flock(holder, fcntl.LOCK_EX)
        threading.Timer(STALL_S, fcntl.flock, (holder, fcntl.LOCK_UN)).start()
        fcntl.flock(waiter, fcntl.LOCK_EX)


dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 31):
    if step == 20 and os.environ["RANK"] == "1":
        wait_for_lock()
    model(torch.ones(2, 4)).square().mean().backward()
    optimizer.step()
    time.sleep(0.05)
    if os.environ["RANK"] == "0":
        print(step, model.module.bias.item(), flush=True)
dcp.async_save(model.module.state_dict(), storage_writer=SlowStorage("final"))
