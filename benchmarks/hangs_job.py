"""The job of hangs.py: a loop with a tracker, whose last rank survives a pause of 9 s and later stalls."""

import os
import sys
import threading
import time
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

CASE = sys.argv[1]
MARK = Path("stalled")
STALLED_STEP = 120


def track():
    """Sample the machine in the background, as a tracker does."""
    while True:
        time.sleep(15)
        samples = [Path("/proc/meminfo").read_text() for _ in range(100)]
        Path("tracker.log").write_text(samples[-1])


def mark():
    MARK.write_text(f"{time.time()} {os.getpid()}")


def deadlock():
    mark()
    lock = threading.Lock()
    with lock:
        lock.acquire()


class LockedRows(torch.utils.data.Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        if index == 4:
            deadlock()
        return torch.ones(8)


def stall(model):
    if CASE == "cycle":  # the other rank goes on to wait in the other group
        mark()
        dist.barrier()
    elif CASE == "kernel":
        mark()
        torch.cuda._sleep(10**13)  # noqa: SLF001 - a kernel that never ends
    elif CASE == "loader":
        # The second worker is idle. It wakes up regularly, and has inherited NCCL's sockets.
        list(torch.utils.data.DataLoader(LockedRows(), num_workers=2, multiprocessing_context="fork"))
    elif CASE == "save":
        mark()
        with os.fdopen(os.pipe()[1], "wb") as full_pipe:
            torch.save([model.state_dict(), torch.ones(1 << 20)], full_pipe)
    else:
        deadlock()


def train():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", timeout=timedelta(seconds=180_000_000) if CASE == "huge-timeout" else None)
    replicas = dist.new_group(timeout=timedelta(seconds=180_000_000) if CASE == "huge-timeout" else None)
    dist.barrier()
    model = torch.nn.Linear(8, 1).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    is_last = dist.get_rank() == dist.get_world_size() - 1

    # A job that would start over gets no short wait, so these two have a Session. They stall in an evaluation, in which
    # the Session's own short wait does not apply.
    session = None
    if CASE in {"kernel", "loader"}:
        from zrun.worker import Session

        session = Session(model=model, optimizer=optimizer)
    with session or nullcontext() as run:
        for step in run.steps(total=200) if run else range(1, 201):
            loss = model(torch.randn(4, 8).to(device)).square().mean()
            loss.backward()
            dist.all_reduce(model.weight.grad, group=replicas)
            optimizer.step()
            optimizer.zero_grad()
            loss.item()
            time.sleep(9 if is_last and step == 40 else 0.05)
            if step == STALLED_STEP:
                with run.phase("eval") if run else nullcontext():
                    if is_last:
                        stall(model)
                    score = loss.detach()
                    dist.all_reduce(score, group=replicas)
                    score.item()


threading.Thread(target=track, daemon=True).start()
if CASE == "driver":
    mark()
    threading.Event().wait()
train()
