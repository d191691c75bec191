"""A plain loop with state in frames, closures, generators and a cache. Under zrun, it is killed in the first attempt."""

import functools
import hashlib
import os
import signal
import time

import torch
from torch.utils.data import DataLoader


@functools.lru_cache(4)
def mask(size):
    return torch.arange(size) % 2 + 1


def noise():
    scale = 1.0
    while True:
        for sign in (1, -1):
            scale *= 0.9
            yield sign * scale * torch.rand(())


def counted(loader):
    seen = 0
    for batch in loader:
        seen += len(batch)
        yield seen, batch


def train(model, optimizer, loader, shifts, on_step):
    total = 0.0
    for seen, batch in counted(loader):
        loss = (model(batch * mask(4) + next(shifts)) / seen).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        total += loss.item()
        on_step()
    return total


def main():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 2))
    optimizer = torch.optim.AdamW(model.parameters())
    loader = DataLoader(torch.randn(40, 4), 4, shuffle=True)
    shifts = noise()
    totals = []
    step = 0

    def on_step():
        nonlocal step
        step += 1
        if step == 28 and os.environ.get("ZRUN_ATTEMPT") == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.01)  # the compute time of a small real model

    for _ in range(4):
        totals.append(train(model, optimizer, loader, shifts, on_step))  # noqa: PERF401 - the usual shape
    result = repr([step, totals, [one.tolist() for one in model.parameters()]])
    print("RESULT", hashlib.sha256(result.encode()).hexdigest())


main()
