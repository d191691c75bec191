"""Records a program's losses, and injects a fault. Does not use zrun.

The file `fault` holds a kind and a step. `pause` slows the steps from there on, until the file is deleted.
"""

import json
import os
import signal
import time
from pathlib import Path

import compute  # of the null GPU. Megatron has a package `tests` of its own.

compute.install()

RANK, ATTEMPT = int(os.environ["RANK"]), int(os.environ.get("ZRUN_ATTEMPT", "1"))
STEPS, LAYOUT = 16, os.environ["LAYOUT"]
ROTATES = "ROTATES" in os.environ
"""The program saves often, and deletes some of its checkpoints."""
INTERVAL = 4 if ROTATES else 10
ASYNCHRONOUS = LAYOUT == "asynchronous"


def logged(step, loss):
    """Call on every rank after each step. The last rank is in the last pipeline stage."""
    if RANK == 1:
        with Path(f"losses-{ATTEMPT}.jsonl").open("a") as record:
            record.write(json.dumps([step, loss]) + "\n")
    fault = Path("fault")
    kind, at = fault.read_text().split() if RANK == 1 and fault.exists() else ("", 0)
    if kind == "pause" and step >= int(at):
        time.sleep(1.5)
    elif step == int(at):
        fault.unlink()
        os.kill(os.getpid(), signal.SIGKILL) if kind == "kill" else time.sleep(3600)
