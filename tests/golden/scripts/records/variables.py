"""A job with Session that accumulates gradients and reports no loss. It fails to save three of its variables."""

import torch

from zrun.worker import Loader, Session

BUG_AT = 8

torch.manual_seed(7)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
samples = 0
scale = 64.0
average = torch.zeros(1)
with Session(model=model, optimizer=optimizer, data=Loader(list(torch.rand(64, 4)), global_batch=4)) as run:
    for batch in run.steps(total=12):
        if run.step == BUG_AT:
            raise ValueError("a bug")
        loss = scale * (model(batch) - average).square().mean()
        loss.backward()
        if run.step % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
        samples += 4
        scale *= 0.5
        average.lerp_(model.bias.detach(), 0.1)
