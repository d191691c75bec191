"""FSDP2 with torch.distributed.checkpoint. Resumes with --resume DIR. Rank 1 is killed once, after step 6."""

import argparse
import os
import signal

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
args = parser.parse_args()
dist.init_process_group("gloo")
model = fully_shard(torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 1)))
optimizer, done = torch.optim.Adam(model.parameters()), 0


def state():
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


if args.resume:
    dcp.load(loaded := state(), checkpoint_id=args.resume)
    set_state_dict(model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"])
    done = int(args.resume.rpartition("-")[2])
for step in range(done + 1, 8):
    torch.manual_seed(step)
    model(torch.randn(2, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 2 == 1:
        dcp.save(state(), checkpoint_id=f"out/step-{step}")
    if (step, done, dist.get_rank()) == (6, 0, 1):
        os.kill(os.getpid(), signal.SIGKILL)
dist.destroy_process_group()
