"""Takes three real steps, returns to its first state, and only then loads its checkpoint. Rank 1 is killed once."""

import argparse
import copy
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--from_resume", type=int, choices=(0, 1), default=0)
args = parser.parse_args()
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())


def train(step):
    model(torch.full((2, 4), float(step + rank))).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def state_after(step):
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}


state = copy.deepcopy(state_after(0))
for _ in range(3):
    train(0)
if args.from_resume:
    while not Path("go on").exists():
        time.sleep(0.05)
    state = torch.load("last.pt")
model.load_state_dict(state["model"])
optimizer.load_state_dict(state["optimizer"])
for step in range(state["step"] + 1, 19):
    train(step)
    if (step, rank, args.from_resume) == (13, 1, 0):
        os.kill(os.getpid(), signal.SIGKILL)
    if step % 5 == 0 and rank == 0:
        torch.save(state_after(step), "last.pt")
if rank == 0:
    Path("weights").write_text(repr([parameter.tolist() for parameter in model.parameters()]))
dist.destroy_process_group()
