"""DDP with 48 MiB of weights. Rank 1 is killed in step 6, and the copy at that fault waits for the next attempt."""

import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

from zrun.state.snapshot.slot import Slot
from zrun.worker import Session

first = os.environ["ZRUN_ATTEMPT"] == "1"
gate, write = Path("next-attempt-is-set-up").absolute(), Slot.write


def write_later(*arguments):
    while not gate.exists():
        time.sleep(0.01)
    write(*arguments)


Slot.write = write_later
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4096, 3072, bias=False))
optimizer = torch.optim.SGD(model.parameters(), lr=1)
start = model.module.weight.detach().clone()
if not first:
    gate.touch()
with Session(model=model, optimizer=optimizer) as run:
    for step in run.steps(total=7):
        if first and step == 6:
            dist.barrier()
            if dist.get_rank() == 1:
                os.kill(os.getpid(), signal.SIGKILL)
        model(torch.ones(4096)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
for _ in range(7):
    start -= 1
assert torch.equal(model.module.weight, start)
dist.destroy_process_group()
