"""`rank_and_child_save.py STEP PARTS`: a child saves every ten steps, and the rank itself saves once, at STEP.

The child writes each part under a temporary name. The first attempt is killed at step 27.
"""

import argparse
import multiprocessing
import os
import signal
from pathlib import Path

import torch

parser = argparse.ArgumentParser()
parser.add_argument("own_save", type=int)
parser.add_argument("parts", nargs="+", choices=["model", "optimizer"])
options = parser.parse_args()

model = torch.nn.Linear(16, 16)
optimizer = torch.optim.AdamW(model.parameters())
objects = {"model": model, "optimizer": optimizer}


def save(step):
    for part in options.parts:
        torch.save(objects[part].state_dict(), f"{part}.tmp")
        Path(f"{part}.tmp").replace(f"{part}-{step}.pt")


done = max((int(path.stem.removeprefix("model-")) for path in Path().glob("model-*.pt")), default=0)
if done:
    for part in options.parts:
        objects[part].load_state_dict(torch.load(f"{part}-{done}.pt"))

for step in range(done + 1, 30):
    model(torch.ones(16)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()

    if step == options.own_save:
        save(step)
    elif step % 10 == 0:
        child = multiprocessing.get_context("fork").Process(target=save, args=(step,))
        child.start()
        child.join()
    elif step == 27 and not done:
        os.kill(os.getpid(), signal.SIGKILL)
