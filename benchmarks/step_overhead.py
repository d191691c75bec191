"""Measures what zrun adds to a step whose pace the host sets, for a plain loop, an unedited Trainer and a Session.

Each script of step_overhead_job.py runs in pairs, under `torchrun` and under `zrun` with its default settings. Under
torchrun, the plain loop stands in for the Session. The result is the difference of rank 0's step times. The median is
what every step pays. The mean also has the snapshots, and the competition from standbys that are importing. The CPU
time is the training thread's median outside the spin, which depends less on other load.

    python benchmarks/step_overhead.py [--pairs 3] [--steps 300] [--ms 50] [--scripts loop trainer session]
"""

import argparse
import json
import operator
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

JOB = Path(__file__).with_name("step_overhead_job.py")


class StepTime(NamedTuple):
    median_ms: float
    mean_ms: float
    cpu_ms: float


def run(launcher: str, script: str, ms: float, options: argparse.Namespace) -> StepTime:
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "steps.json")
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")}
        environment["OMP_NUM_THREADS"] = "1"
        command = [str(Path(sys.executable).with_name(launcher))]
        if launcher == "zrun":
            command += ["--set", f"checkpoint.memory_every={options.memory}"]
        elif script == "session":
            script = "loop"
        command += ["--standalone", "--nproc-per-node", str(options.ranks), str(JOB)]
        command += [script, str(ms), str(options.steps), str(options.workers), str(result)]
        done = subprocess.run(command, cwd=folder, env=environment, check=False, capture_output=True, text=True)
        if done.returncode:
            raise SystemExit(f"the run under {launcher} ended with {done.returncode}:\n{done.stdout}\n{done.stderr}")
        times = json.loads(result.read_text())
    return StepTime(
        median_ms=statistics.median(times["wall"]) * 1e3,
        mean_ms=statistics.fmean(times["wall"]) * 1e3,
        cpu_ms=statistics.median(times["cpu"]) * 1e3,
    )


def describe(plain: StepTime, added: StepTime) -> str:
    ratio = 1 + added.mean_ms / plain.mean_ms
    return (
        f"{plain.median_ms:.2f} ms under torchrun; zrun adds {added.median_ms:.2f} ms to the median, "
        f"{added.mean_ms:.2f} ms to the mean ({ratio:.3f} x), and {added.cpu_ms:.2f} ms of CPU time"
    )


def median_of(times: list[StepTime]) -> StepTime:
    return StepTime(*map(statistics.median, zip(*times, strict=True)))


def measure(script: str, ms: float, options: argparse.Namespace) -> None:
    plain: list[StepTime] = []
    added: list[StepTime] = []
    for pair in range(options.pairs):
        # The order changes from pair to pair: a machine that warms up or slows down favours neither.
        launchers = ["torchrun", "zrun"] if pair % 2 == 0 else ["zrun", "torchrun"]
        times = {launcher: run(launcher, script, ms, options) for launcher in launchers}
        plain.append(times["torchrun"])
        added.append(StepTime(*map(operator.sub, times["zrun"], times["torchrun"])))
        print(f"{script}, pair {pair + 1}: {describe(plain[-1], added[-1])}", flush=True)
    print(f"{script}, spin of {ms:g} ms, all pairs: {describe(median_of(plain), median_of(added))}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    scripts = ["loop", "trainer", "session"]
    parser.add_argument("--scripts", choices=scripts, nargs="+", default=scripts)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--ms", type=float, nargs="+", default=[50.0], help="the length of the spin")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--workers", type=int, default=0, help="loader workers")
    parser.add_argument("--memory", default="auto", help="checkpoint.memory_every")
    options = parser.parse_args()
    for ms in options.ms:
        for script in options.scripts:
            measure(script, ms, options)


if __name__ == "__main__":
    main()
