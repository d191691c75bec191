"""A job with Session: `session.py [BAD_SAMPLE]`. It writes weights.json."""

import json
import sys
from pathlib import Path

import faults
import torch

from zrun.worker import Loader, Session


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        if str(index) in sys.argv[1:]:
            raise ValueError("a bad sample")
        return torch.rand(4, generator=torch.Generator().manual_seed(index))


torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
with Session(model=model, optimizer=optimizer, data=Loader(Samples(), global_batch=4, shuffle=False)) as run:
    for batch in run.steps(total=14):
        faults.strike(run.step)
        (model(batch) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
Path("weights.json").write_text(json.dumps(model.weight.flatten().tolist()))
