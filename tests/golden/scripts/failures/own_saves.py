"""A plain loop with its own checkpoints, which refuses an existing output folder. An outage precedes its bug."""

import argparse
import json
import os
from pathlib import Path

import torch

OUTAGE_AT = 7
BUG_AT = 14

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
options = parser.parse_args()
output = Path("results")
output.mkdir()

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Dropout(0.2), torch.nn.Linear(6, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
done = 0
if options.resume:
    saved = torch.load(options.resume)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    torch.set_rng_state(saved["generator"])
    done = saved["step"]
is_broken = Path(".broken").exists()
for step in range(done + 1, 17):
    if is_broken and step == OUTAGE_AT and os.environ["ZRUN_ATTEMPT"] == "1":
        raise ConnectionResetError("the server of the data is away")
    if is_broken and step == BUG_AT:
        raise ValueError("a bug")
    (model(torch.rand(4, 4)) - 1).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 5 == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        torch.save(state | {"generator": torch.get_rng_state()}, output / f"{step}.pt")
Path("weights.json").write_text(json.dumps(model[0].weight.flatten().tolist()))
