"""Looks at its modules between the imports of two libraries. A standby puts both back at the first."""

import numpy as np

# isort: split
import probe

# isort: split
import os
import signal
import time

import torch

probe.record()
rank = os.environ["RANK"]
will_crash = (probe.ROOT / "will-crash").exists() and not (probe.ROOT / "crash").exists()
if rank == "0":
    print("training", flush=True)

weight = torch.tensor(np.ones(4), requires_grad=True)
optimizer = torch.optim.SGD([weight], lr=0.1)
for _ in range(3):
    weight.sum().backward()
    optimizer.step()

while will_crash:
    if (probe.ROOT / "crash").exists():
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.02)
np.save(f"weight-{rank}.npy", weight.detach().numpy())
