"""Runs train.py under zrun and kills a rank, then checks the result against an undisturbed run under torchrun."""

import filecmp
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from zrun.client import Job

SCRIPT = os.path.relpath(Path(__file__).with_name("train.py"))
KILL_AT_STEP = 120
GLOO_ABORT = "terminate called without an active exception"
"""On a busy machine, a Gloo thread may abort a rank while Python exits. The last checkpoint is complete by then."""


def start(launcher: str, **options) -> subprocess.Popen:
    command = [launcher, "--nproc-per-node", "2", SCRIPT, f"outputs/{launcher}"]
    print("$", *command, flush=True)
    return subprocess.Popen(command, **options)


def kill_rank_1(launch: subprocess.Popen, earlier_runs: set[Path]) -> None:
    while launch.poll() is None:
        time.sleep(0.1)
        for run in set(Path("runs").glob("train-*/coordinator.json")) - earlier_runs:
            status = Job.find(run.parent.name).status()
            if status.step >= KILL_AT_STEP:
                pid = status.raw["nodes"][0]["ranks"][1]["pid"]
                print(f"$ kill -KILL {pid}   # rank 1", flush=True)
                os.kill(pid, signal.SIGKILL)
                return
    sys.exit("the job ended before a rank could be killed")


def main() -> None:
    earlier_runs = set(Path("runs").glob("train-*/coordinator.json"))
    with start("zrun") as launch:
        kill_rank_1(launch, earlier_runs)
    if launch.returncode:
        sys.exit(launch.returncode)

    with start("torchrun", stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as reference:
        _, errors = reference.communicate()
    if reference.returncode and GLOO_ABORT not in errors:
        sys.exit(errors)
    expected = "outputs/torchrun/checkpoint-400/model.safetensors"
    if not filecmp.cmp("outputs/zrun/model.safetensors", expected, shallow=False):
        sys.exit("The weights differ.")
    print("The weights of both runs are identical.")


if __name__ == "__main__":
    main()
