"""A job with Session that prints and reports. It is killed once, has a bad loss once, and then meets a bug."""

import json
import os
import signal
from pathlib import Path

import torch

from zrun.worker import Loader, Session

KILLED_AT = 6
BAD_LOSS_AT = 7
BUG_AT = 10

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
is_broken = Path(".broken").exists()
with Session(model=model, optimizer=optimizer, data=Loader(list(torch.rand(64, 4)), global_batch=4)) as run:
    for batch in run.steps(total=12):
        if is_broken and run.step == KILLED_AT and os.environ["ZRUN_ATTEMPT"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        if is_broken and run.step == BUG_AT:
            raise ValueError("a bug")
        loss = (model(batch) - 1).square().mean()
        # After a finite backward pass, a reported NaN would only get a warning.
        run.report(loss=float("nan") if run.step == BAD_LOSS_AT else loss.detach())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print(f"step {run.step}")
Path("weights.json").write_text(json.dumps(model.weight.flatten().tolist()))
