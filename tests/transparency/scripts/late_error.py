"""Trains three epochs of 20 steps, exports its weights after each, and raises once. It notes each update in a file."""

import argparse
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("error", choices=["bug", "upload", "memory", "loader", "next-batch", "between-steps"])
parser.add_argument("--finds-weights", action="store_true")
parser.add_argument("--no-loader", action="store_true", help="make the batches itself")
parser.add_argument("--full", action="store_true", help="also save the optimizer's state, which gets it a trial")
parser.add_argument("--clears", action="store_true", help="delete the output folder at each start")
parser.add_argument("--removes", action="store_true", help="have a shell delete the saves at each start")
if "--with-option" in sys.argv:
    parser.add_argument("--with-option", action="store_true")
    parser.add_argument("--resume", help="needs both in one file, which the script never writes")
args = parser.parse_args()

RANK = int(os.environ["RANK"])
RAISED = Path(f"../raised-{RANK}")


def raise_once(kind):
    if args.error != kind or RAISED.exists():
        return
    RAISED.touch()
    if kind == "upload":
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            socket.create_connection(closed.getsockname())
    raise MemoryError if kind == "memory" else KeyError("test_error")


def collate_for_evaluation(samples):
    raise_once("loader")
    return torch.stack(samples)


torch.manual_seed(0)
model = network = torch.nn.Linear(8, 1)
if int(os.environ["WORLD_SIZE"]) > 1:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
points = torch.randn(160, 8)
if args.clears:
    shutil.rmtree("out", ignore_errors=True)
if args.removes:
    subprocess.run("rm -f out/*.pt", shell=True, check=True)
Path("out").mkdir(exist_ok=True)
Path("out/status").write_text("untrained")
if args.finds_weights and Path("out/model.pt").exists():
    network.load_state_dict(torch.load("out/model.pt"))
if getattr(args, "resume", None):
    optimizer.load_state_dict(torch.load(args.resume)["optimizer"])


def train(log):
    for epoch in range(3):
        for batch in points.split(8) if args.no_loader else DataLoader(points, batch_size=8):
            if epoch == 2:
                raise_once("next-batch")
            (model(batch) - batch[:, :1]).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            print(epoch, file=log, flush=True)
            if RANK == 0:
                with Path("../updates.log").open("a") as file:
                    print(epoch, file=file)
            if epoch == 2:
                raise_once("between-steps")
        save()


def save():
    if RANK == 0:
        torch.save(network.state_dict(), "out/model.pt")
        if args.full:
            torch.save(optimizer.state_dict(), "out/optimizer.pt")


with Path(f"out/epochs-{RANK}.csv").open("w") as epochs:
    try:
        train(epochs)
    except KeyError:
        save()
        raise
Path("out/status").write_text("trained")
if dist.is_initialized():
    dist.barrier()

with torch.no_grad():
    for batch in DataLoader(points, batch_size=80, collate_fn=collate_for_evaluation):
        network(batch)
for kind in ("bug", "upload", "memory"):
    raise_once(kind)
