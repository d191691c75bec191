"""A Session that never calls run.report. With the argument `nan`, a bad sample spoils the weights in step 31."""

import sys

import torch

from zrun.worker import Session

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters())
points = torch.randn(360, 8)
if "nan" in sys.argv:
    points[121, 0] = float("nan")
run = Session(model=model, optimizer=optimizer, data=torch.utils.data.DataLoader(points, batch_size=4))
for _epoch in run.epochs(1):
    for batch in run.batches():
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
print(model.weight.tolist())
