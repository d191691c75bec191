"""A plain loop that saves nothing. It is preempted inside its second epoch if the file `preempt` exists."""

import json
import os
import signal
import time
from pathlib import Path

import torch
from unedited import Reshuffled

PREEMPTED_AT = 14

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Dropout(0.2), torch.nn.Linear(6, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
loader = torch.utils.data.DataLoader(torch.rand(48, 4), batch_size=4, sampler=Reshuffled(48))
losses = []
for _ in range(3):
    for batch in loader:
        optimizer.zero_grad()
        loss = (model(batch) - 1).square().mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
        if len(losses) >= PREEMPTED_AT and Path("preempt").exists():
            if len(losses) == PREEMPTED_AT:
                os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.5)  # the epoch must still be running when the stop request arrives
    scheduler.step()
weights = torch.cat([one.flatten() for one in model.parameters()])
Path("weights.json").write_text(json.dumps([*weights.tolist(), *losses]))
