"""Runs train.py under zrun, kills one rank and freezes another, and compares the weights with those of torchrun."""

import argparse
import filecmp
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from zrun.client import Job, JobState

FAULTS = [(signal.SIGKILL, 1, 0.2, "dies"), (signal.SIGSTOP, 0, 0.5, "hangs")]
"""One for each attempt: the signal, the rank that gets it, after which share of the steps, and what the rank does."""
STEPS = 350
POLL_S = 0.1
GLOO_ABORT = "terminate called without an active exception"
"""On a busy machine, a Gloo thread may abort a rank while Python exits. The model is saved by then."""


def enter_new_folder() -> None:
    """Work in an empty folder, so that nothing is left over from an earlier demo."""
    Path("outputs").mkdir(exist_ok=True)
    folder = os.path.relpath(tempfile.mkdtemp(prefix="demo-", dir="outputs"))
    shutil.copy(Path(__file__).with_name("train.py"), folder)
    print("$ cd", folder, flush=True)
    os.chdir(folder)


def start(prefix: list[str], output: str, steps: int, **options) -> subprocess.Popen:
    command = [*prefix, "torchrun", "--nproc-per-node", "2", "train.py", output, "--steps", str(steps)]
    print("$", *command, flush=True)
    return subprocess.Popen(command, **options)


def wait_for_step(launch: subprocess.Popen, attempt: int, step: float) -> dict[int, int]:
    """Return the ranks' pids once this attempt has reached the step. Exit if the job ends first."""
    while launch.poll() is None:
        for address_file in Path("runs").glob("*/coordinator.json"):
            status = Job.find(address_file.parent.name).status()
            is_training = status.state is JobState.RUNNING and status.attempt >= attempt
            if is_training and status.step >= step:
                return {rank["rank"]: rank["pid"] for rank in status.raw["nodes"][0]["ranks"]}
        time.sleep(POLL_S)
    sys.exit(launch.returncode or "The training ended before its faults were sent. Try again with more --steps.")


def train_with_faults(steps: int) -> None:
    with start(["zrun"], "recovered", steps) as launch:
        for attempt, (fault, rank, share, effect) in enumerate(FAULTS, start=1):
            pid = wait_for_step(launch, attempt, share * steps)[rank]
            print(f"$ kill -{fault.name.removeprefix('SIG')} {pid}   # rank {rank} {effect}", flush=True)
            os.kill(pid, fault)
    if launch.returncode:
        sys.exit(launch.returncode)


def train_undisturbed(steps: int) -> None:
    with start([], "undisturbed", steps, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as launch:
        _, errors = launch.communicate()
    if launch.returncode and GLOO_ABORT not in errors:
        sys.exit(errors)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=STEPS)
    steps = parser.parse_args().steps
    signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C also reaches the launcher, whose end ends the demo

    enter_new_folder()
    train_with_faults(steps)
    train_undisturbed(steps)
    if not filecmp.cmp("recovered/model.safetensors", "undisturbed/model.safetensors", shallow=False):
        sys.exit("The weights differ.")
    print("The weights of both runs are identical.")


if __name__ == "__main__":
    main()
