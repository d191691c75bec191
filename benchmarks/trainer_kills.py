"""Kills a rank of a Trainer job, and splits the time until the end of its first new step into these parts:

    start    until the script's first line runs again
    imports  the script's imports
    set-up   its tokenizer, data, model and Trainer
    restore  until the first step begins
    repeat   the steps that had been completed before
    step     the first new step

The script must write the marks that lora_job.py describes.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks import pairs
from benchmarks.kills import Kill, MarkedJob, split_time

LAUNCHERS: Final = ("zrun", "torchrun")
RESTART: Final = ("start", "imports", "set-up", "restore")


@dataclass(frozen=True)
class Recovery:
    parts: dict[str, float]
    repeated_steps: int

    def figures(self) -> dict[str, float]:
        return {
            "kill to first new step, s": sum(self.parts.values()),
            "  the restart": sum(self.parts[name] for name in RESTART),
            **{f"    {name}": self.parts[name] for name in RESTART},
            "  the repeated steps": self.parts["repeat"],
            "    their number": self.repeated_steps,
            "  the first new step": self.parts["step"],
        }


@contextmanager
def running_job(
    launcher: str, folder: Path, ranks: int, script: list[str], variables: dict[str, str]
) -> Iterator[MarkedJob]:
    """Run `script` under `torchrun --max-restarts`, with or without `zrun` in front, and end it afterwards."""
    command = ["torchrun", "--standalone", f"--nproc-per-node={ranks}", "--max-restarts=1", *script]
    if launcher == "zrun":
        command.insert(0, "zrun")
    env = os.environ | variables
    env |= {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}",
        "XDG_STATE_HOME": str(folder / "state"),
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",  # so that no restart waits for the network
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # without this, torchrun's restarts with gloo often hang
    }

    job = MarkedJob(folder, victim=ranks - 1)
    job.start([({}, command)], env)
    try:
        yield job
    except Exception:
        print(f"the job under {launcher} has failed:", *job.output()[-40:], sep="\n")
        raise
    finally:
        job.processes[0].terminate()
        job.wait_for_exit()


def recover(launcher: str, job: MarkedJob, kill: Kill) -> Recovery:
    """Kill the last rank, wait for the first new step, and print the result. `kill.steps` counts from the start."""
    killed_at, completed = job.kill_during(kill.steps + 1, kill.fraction)
    new_step, repeated = job.first_new_step(completed[-1]["step"])
    restarted_at = min(mark["t"] for mark in job.marks("script", killed_at))

    def on_all_ranks(name: str) -> float:
        """When the last of the new processes had its first such mark."""
        firsts = {mark["rank"]: mark["t"] for mark in reversed(job.marks(name)) if mark["t"] >= restarted_at}
        return max(firsts.values())

    points = {
        "start": on_all_ranks("script"),
        "imports": on_all_ranks("imported"),
        "set-up": on_all_ranks("built"),
        "restore": on_all_ranks("begin"),
        "repeat": max(repeated, default=killed_at),
        "step": new_step["t"],
    }
    parts = split_time(killed_at, points)
    listing = ", ".join(f"{name} {seconds:.2f}" for name, seconds in parts.items())
    print(f"{launcher:10}{sum(parts.values()):6.2f} s, {len(repeated):3} repeated: {listing}", flush=True)
    return Recovery(parts, len(repeated))


def print_comparison(recoveries: list[Recovery], baselines: list[Recovery]) -> None:
    pairs.print_heading(len(recoveries), LAUNCHERS)
    for name in recoveries[0].figures():
        values = [recovery.figures()[name] for recovery in recoveries]
        pairs.print_row(name, values, [baseline.figures()[name] for baseline in baselines])
