"""Spawns two workers on a port of its own. They train until SIGTERM and save, or else take three more steps."""

import argparse
import itertools
import signal
import socket
import time
from pathlib import Path

import torch
import torch.distributed as dist


def work(rank, port, resume):
    asked = []
    signal.signal(signal.SIGTERM, lambda *_: asked.append(True))
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    state = torch.load(resume) if resume else {"model": model.state_dict(), "step": 0}
    model.load_state_dict(state["model"])
    for step in itertools.count(state["step"] + 1):
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if rank == 0:
            with Path("steps.log").open("a") as log:
                print(step, file=log)
        dist.all_reduce(ends := torch.tensor(len(asked) + (bool(resume) and step == state["step"] + 3)))
        if ends:
            break
        time.sleep(0.05)
    if rank == 0:
        torch.save({"model": model.state_dict(), "step": step}, "last.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--resume")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    torch.multiprocessing.spawn(work, (port, parser.parse_args().resume), nprocs=2)
