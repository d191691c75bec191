"""Gives `print` another keyword, unless its type shows that it has been replaced already."""

import probe

# isort: split
import builtins
from pathlib import Path

import torch

plain_print = print
if type(print) is type(open):
    builtins.print = lambda *values, force: plain_print(*values) if force else None

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with Path("steps.csv").open("w") as log:
    for step in range(3):
        model(torch.ones(4)).square().sum().backward()
        optimizer.step()
        log.write(f"{step}\n")
        print("bytes on disk:", Path("steps.csv").stat().st_size, force=True)
builtins.print = plain_print
torch.save(model.state_dict(), "model.pt")
probe.record()
