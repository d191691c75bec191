"""A Session that logs its steps under its host's name. It ends after `--steps`, and prints its weights' digest."""

import argparse
import hashlib
import os
import socket
import time
from pathlib import Path

import torch

from zrun.worker import Session

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=100_000)
parser.add_argument("--pause", type=float, default=0.05)
arguments = parser.parse_args()

torch.manual_seed(0)
model = torch.nn.Embedding(16, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
with Session(model=model, optimizer=optimizer) as run:
    for _ in run.steps(total=arguments.steps):
        model(torch.randint(16, (8,))).square().mean().backward()
        if int(os.environ.get("WORLD_SIZE", "1")) > 1:
            torch.distributed.all_reduce(model.weight.grad)
        optimizer.step()
        optimizer.zero_grad()
        with Path(f"steps-{socket.gethostname()}.log").open("a") as log:
            print(run.step, file=log)
        time.sleep(arguments.pause)
print("weights", hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest())
