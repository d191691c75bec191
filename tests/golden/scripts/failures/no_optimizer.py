"""A training without a torch optimizer, which resumes by itself."""

import json
from pathlib import Path

import torch

SAVES_AT = 25
BUG_AT = 55

progress = Path("progress.json")
done, values = json.loads(progress.read_text()) if progress.exists() else (0, [0.0, 0.0])
weights = torch.tensor(values, requires_grad=True)
for step in range(done + 1, 61):
    if step == BUG_AT and Path(".broken").exists():
        raise ValueError("a bug")
    (weights - torch.tensor([1.0, step])).square().sum().backward()
    with torch.no_grad():
        weights -= 0.01 * weights.grad
    weights.grad = None
    if step == SAVES_AT:
        progress.write_text(json.dumps([step, weights.tolist()]))
Path("weights.json").write_text(json.dumps(weights.tolist()))
