"""A captured loop with a secret argument and a log. It cannot load its own save, which is much newer than zrun's."""

import argparse
import json
import os
from pathlib import Path

import torch

from zrun.capture.resuming import choice

choice.WORTH_REPEATING_S = 0  # a real job would need ten minutes between the two saves
SAVES_AT = 60
BUG_AT = 62

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
parser.add_argument("--token")
options = parser.parse_args()
assert options.token == os.environ["GOLDEN_TOKEN"]
if options.resume:
    torch.load(f"{options.resume}.missing")

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Dropout(0.2), torch.nn.Linear(6, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
for step in range(1, 66):
    if step == BUG_AT and Path(".broken").exists():
        raise ValueError("a bug")
    optimizer.zero_grad()
    (model(torch.rand(4, 4)) - 1).square().mean().backward()
    optimizer.step()
    with Path("steps.log").open("a") as log:
        print(step, file=log)
    if step == SAVES_AT:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "last.pt")
Path("weights.json").write_text(json.dumps(model[0].weight.flatten().tolist()))
