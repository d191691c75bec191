"""A plain loop that resumes from its own save: `loop.py [forgetful]`. If forgetful, it does not load its weights."""

import json
import sys
import time
from pathlib import Path

import faults
import torch

TARGET = 1.0

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
done = 0
if Path("last.pt").exists():
    saved = torch.load("last.pt")
    if "forgetful" not in sys.argv:
        model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    done = saved["step"]
for step in range(done + 1, 41):
    faults.strike(step)
    batch = torch.rand(4, 4, generator=torch.Generator().manual_seed(step))
    (model(batch) - TARGET).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.1)
    if step % 10 == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "last.tmp")
        Path("last.tmp").replace("last.pt")
Path("weights.json").write_text(json.dumps(model.weight.flatten().tolist()))
