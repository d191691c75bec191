"""Starts its own workers, which train for `SECONDS`. Arguments: spawn or fork, SECONDS."""

import sys
import time

import torch


def work(rank, seconds):
    weight, end = torch.ones(1, requires_grad=True), time.monotonic() + seconds
    optimizer = torch.optim.SGD([weight], 0.1)
    while time.monotonic() < end:
        weight.sum().backward()
        optimizer.step()
        time.sleep(0.1)


if __name__ == "__main__":
    torch.multiprocessing.start_processes(work, args=(float(sys.argv[2]),), nprocs=1, start_method=sys.argv[1])
