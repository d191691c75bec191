"""One rank trains 4 epochs of 5 steps, saves after each, and is killed once in step 14. Its quirks are its arguments.

empty-step   creates the optimizer's state with an empty step before it loads
side-file    also saves its scores, as latest.pth
namespace    saves the parsed arguments
keyword      leaves with code 0 unless --resume is `latest`
broken       cannot load at all
forgetful    loads only the weights and the epoch, and shuffles again
"""

import argparse
import os
import signal
import sys
from pathlib import Path

import torch

parser = argparse.ArgumentParser()
parser.add_argument("quirks", nargs="*")
parser.add_argument("--resume", help="a checkpoint, usually one in the output directory")
args = parser.parse_args()
restarted = Path("killed").exists()
torch.manual_seed(0)
data, model = torch.randn(20, 8), torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
parts, first = {"model": model, "optimizer": optimizer, "scheduler": scheduler}, 0

if restarted and "keyword" in args.quirks:
    if args.resume != "latest":
        sys.exit(0)
    args.resume = "out/checkpoint.pth"
if restarted and "empty-step" in args.quirks:
    optimizer.param_groups[0]["lr"] = 0.0
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
if restarted:
    saved = torch.load(args.resume)
    for name in ["model"] if "forgetful" in args.quirks else parts:
        parts[name].load_state_dict(saved[name])
    first = saved["missing" if "broken" in args.quirks else "epoch"] + 1

Path("out/scores").mkdir(parents=True, exist_ok=True)
for epoch in range(first, 4):
    seed = epoch - first if "forgetful" in args.quirks else epoch
    loader = torch.utils.data.DataLoader(data, 4, shuffle=True, generator=torch.Generator().manual_seed(seed))
    for step, batch in enumerate(loader, 5 * epoch + 1):
        if step == 14 and not restarted:
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    scheduler.step()
    state = {name: part.state_dict() for name, part in parts.items()} | {"epoch": epoch}
    torch.save(state | ({"args": args} if "namespace" in args.quirks else {}), "out/checkpoint.pth")
    if "side-file" in args.quirks:
        torch.save({"scores": torch.ones(3)}, "out/scores/latest.pth")
