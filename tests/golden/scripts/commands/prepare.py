"""The first stage: takes a few steps, saves a model, and counts how often it has run."""

from pathlib import Path

import torch

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
for batch in torch.ones(3, 2, 4):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
torch.save(model.state_dict(), "prepared.pt")
with Path("prepared.txt").open("a") as file:
    file.write("prepared\n")
