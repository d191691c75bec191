"""One rank with 64 MiB of state, killed in step 15 of its first attempt. `needs_memory.py WHEN` needs memory:

imitated    In set-up, which raises MemoryError if zrun holds more than 32 MiB.
setup       In set-up, for all but 100 MiB of what its cgroup had free in the first attempt.
step        In step 12, for all but 60 MiB of what would be free without zrun. It is not killed.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch

from zrun.core.host.memory import free_memory
from zrun.worker import Session

MIB = 1 << 20
when, first = sys.argv[1], os.environ["ZRUN_ATTEMPT"] == "1"


def held():
    files = [file for file in Path(os.environ["ZRUN_MEMORY"]).iterdir() if "zrun-memory" in os.path.realpath(file)]
    return 512 * sum(file.stat().st_blocks for file in files)


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.05)


def allocate(size):
    """Pause near the limit, so that the outcome does not depend on how soon the agent gets the CPU."""
    pieces, patience = [], time.monotonic() + 60
    for _ in range(size // (4 * MIB)):
        while free_memory() < 30 * MIB and time.monotonic() < patience:
            time.sleep(0.05)
        pieces.append(b"x" * (4 * MIB))
    return pieces


print(f"starts with {held() // MIB} MiB", flush=True)
if when == "imitated" and held() > 32 * MIB:
    raise MemoryError("no room to load the model")
model = torch.nn.ParameterList([torch.zeros(16 * MIB)])
if when == "setup":
    if first:
        Path("peak").write_text(str(free_memory() - 100 * MIB))
    loaded = allocate(int(Path("peak").read_text()))
    Path("loaded").touch()
    wait_for("seen")
    del loaded
with Session(model=model) as run:
    for step in run.steps(total=20):
        if step == 12 and first:
            wait_for("go")
            if when == "step":
                allocate(free_memory() + held() - 60 * MIB)
        if step == 15 and first and when != "step":
            os.kill(os.getpid(), signal.SIGKILL)
