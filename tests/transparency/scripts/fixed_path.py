"""A plain loop that saves every 30 steps. It is preempted after step 65, and killed after step 115.

It resumes only from the path in the variable LOAD, or in its last argument. `fixed_path.py newest` looks for its
newest checkpoint instead. Each start appends its step to ../starts.
"""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch

OUT = Path("out")
STEPS = 130

path = os.environ.get("LOAD")
if sys.argv[-1] == "newest":
    path = max(OUT.glob("step-*.pt"), default=None)
elif sys.argv[-1].endswith(".pt"):
    path = sys.argv[-1]

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters())
points = torch.randn(STEPS + 1, 16, 8)
done = 0
if path:
    checkpoint = torch.load(path)
    model.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
    done = checkpoint["step"]
with Path("../starts").open("a") as file:
    print(done, file=file)

OUT.mkdir(exist_ok=True)
for step in range(done + 1, STEPS + 1):
    model(points[step]).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
    if step % 30 == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step, "pid": os.getpid()}
        torch.save(state, OUT / f"step-{step:04}.pt")
    if step % 50 == 0:
        torch.save(model.state_dict(), OUT / "export.pt")
    if step == 65 and not Path("../preempted").exists():
        Path("../preempted").touch()
        os.kill(int(Path("../launcher").read_text()), signal.SIGTERM)
        time.sleep(120)
    if step == 115 and not Path("../fault").exists():
        Path("../fault").write_text(hashlib.sha256((OUT / "step-0090.pt").read_bytes()).hexdigest())
        os.kill(os.getpid(), signal.SIGKILL)
torch.save(model.state_dict(), "../final.pt")
