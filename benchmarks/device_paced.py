"""The cost of a healthy step and of a fault when a device sets the pace. Emulated, on the null GPU of the tests.

    python -m benchmarks.device_paced [--pairs 5] [--seconds 300] [--step-s 0.4] [--jobs session trainer]
    python -m benchmarks.device_paced --faults [--trials 3] [--steps 100] [--step-s 1]

Two ranks run torch's real CUDA, NCCL and FSDP2 code, while the "GPU" only waits. The model is narrow, but has the 144
tensors of GPT-2's blocks, and so needs as much host time. Copying a rank's state to the host takes a third of a step.

The first form prints the mean step under zrun, on default settings, as a ratio to torchrun's. It counts from the end of
the first step, so every snapshot is in it. `session` is FSDP2 with Session, and `trainer` an unedited Trainer with DDP.
Nothing changes over time under torchrun, so it runs for only 40 s, and its steps after the warm-up are extrapolated.
The mean after those 40 s leaves out the costs that a job pays once, and the median step also the snapshots. The noise
is the ratio of each torchrun job to the one before.

With `--faults`, each trial runs the FSDP2 job under torchrun without checkpoints or faults, under torchrun with
`dcp.async_save`, and under zrun; the last two lose rank 1 at the same seeded random moment. Their order alternates.
DCP's interval follows from Young's formula, for one fault in `--steps` steps and the cost of a save that a first job
measures. The trials' faults are spread evenly over that interval. Repeated steps only explain the time lost.
"""

import argparse
import json
import math
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks import pairs

BLOCKS, WIDTH = 12, 160
RANK_MB = BLOCKS * 14 * WIDTH * WIDTH * 12 / 2 / 1e6
"""Weights and AdamW's two moments, in float32, on each of two ranks."""
WARM_UP = 5
PLAIN_STEPS = 30
EARLY_S = 40
JOB = Path(__file__).with_name("device_paced_job.py")
LAUNCHERS = {
    "torchrun": ["-m", "torch.distributed.run", "--standalone", "--max-restarts=1"],
    "zrun": ["-m", "zrun.cli.main"],
}


@dataclass(frozen=True)
class Result:
    """`steps`: each finished step with its time since the command."""

    steps: list[tuple[int, float]]

    def step_s(self, before: int) -> float:
        """The mean from the warm-up until step `before`, so that it includes snapshots and saves."""
        (first, began), (last, ended) = self.steps[WARM_UP], self.steps[before - 2]
        return (ended - began) / (last - first)

    def mean_s(self, steps: int) -> float:
        """The mean of so many steps after the first. Those that were not run are like the ones after the warm-up."""
        run = min(steps, len(self.steps) - 1)
        return (self.steps[run][1] - self.steps[0][1] + (steps - run) * self.step_s(len(self.steps) + 1)) / steps

    def later_mean_s(self, early_steps: int, steps: int) -> float:
        """As `mean_s`, without the early steps."""
        later_s = steps * self.mean_s(steps) - early_steps * self.mean_s(early_steps)
        return later_s / (steps - early_steps)

    def median_s(self) -> float:
        return median(after - before for (_, before), (_, after) in pairwise(self.steps))

    @property
    def repeated(self) -> int:
        return len(self.steps) - self.steps[-1][0]

    @property
    def training_s(self) -> float:
        return self.steps[-1][1] - self.steps[0][1]


def run(launcher: str, step_s: float, *arguments: object) -> Result:
    from tests.null_gpu.build import variables

    with tempfile.TemporaryDirectory(prefix="zrun-paced-") as folder:
        link = {"NULL_GPU_LINK_MB_S": str(RANK_MB / (step_s / 3)), "NULL_GPU_DIR": folder, "XDG_STATE_HOME": folder}
        script = [JOB, f"--step-s={step_s}", *map(str, arguments)]
        command = [sys.executable, *LAUNCHERS[launcher], "--nproc-per-node=2", *script]
        environment = os.environ | variables() | link
        began = time.time()
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
        if done.returncode or re.search("no snapshot|was disabled", done.stderr):
            sys.exit(f"{launcher} failed:\n{done.stdout}{done.stderr}")
        lines = map(json.loads, Path(folder, "steps.jsonl").read_text().splitlines())
        return Result([(step, at - began) for step, at in lines])


def best_dcp_interval(step_s: float, steps: int) -> int:
    measured = run("torchrun", step_s, "--steps=18", "--dcp-every=3").steps
    gaps = [after - before for (_, before), (_, after) in pairwise(measured)]
    save_s = max(0.01, median(gaps[5::3]) - median(gaps[4::3]))
    every = max(1, round(math.sqrt(2 * steps * save_s / step_s)))
    print(f"emulated: {RANK_MB:.0f} MB per rank, {step_s} s steps; DCP pauses {save_s:.2f} s, and saves every {every}")
    return every


def compare_steps(job: str, seconds: float, step_s: float, count: int) -> None:
    spans = {span_s: round(span_s / step_s) for span_s in (min(EARLY_S, seconds), seconds)}
    lengths = {"zrun": max(spans.values()), "torchrun": min(spans.values())}

    def run_side(launcher: str, _pair: int) -> Result:
        return run(launcher, step_s, f"--job={job}", f"--steps={lengths[launcher] + 1}")

    watched, bare = pairs.alternate(count, list(lengths), run_side)

    pairs.print_heading(count, list(lengths))
    measures = {f"first {span_s:.0f} s": partial(Result.mean_s, steps=steps) for span_s, steps in spans.items()}
    if seconds > EARLY_S + step_s:
        measures[f"after {EARLY_S} s"] = partial(Result.later_mean_s, early_steps=spans[EARLY_S], steps=spans[seconds])
    measures["median step"] = Result.median_s
    for name, measure in measures.items():
        baselines = [measure(result) for result in bare]
        pairs.print_row(f"{job}, {name}", [measure(result) for result in watched], baselines)
        if count > 1:
            print(
                "  noise of two bare runs:", pairs.summarize([after / before for before, after in pairwise(baselines)])
            )


def compare_faults(args: argparse.Namespace) -> None:
    rng = random.Random(0)
    every = best_dcp_interval(args.step_s, args.steps)
    run("zrun", args.step_s, "--steps=1")  # fills the caches, as the job above did for torchrun
    rows: dict[str, list[float]] = {}
    for trial in range(args.trials):
        saves = rng.randrange(args.steps // 2 // every, args.steps // every)
        kill_at = min(args.steps - 1, 1 + every * (saves + (trial + rng.random()) / args.trials))
        faulty = (args.step_s, f"--steps={args.steps}", f"--kill-at={kill_at}")
        jobs = {
            "plain": ("torchrun", args.step_s, f"--steps={PLAIN_STEPS}"),
            "dcp": ("torchrun", *faulty, f"--dcp-every={every}"),
            "zrun": ("zrun", *faulty),
        }
        found = {name: run(*jobs[name]) for name in (reversed(jobs) if trial % 2 else jobs)}
        base_s = found["plain"].step_s(PLAIN_STEPS)
        lost = {name: found[name].training_s - (args.steps - 1) * base_s for name in ("dcp", "zrun")}
        for name in ("zrun", "dcp"):
            rows.setdefault(f"{name}: steps repeated", []).append(found[name].repeated)
            rows.setdefault(f"{name}: step time / torchrun", []).append(found[name].step_s(int(kill_at)) / base_s)
            rows.setdefault(f"{name}: seconds lost", []).append(lost[name])
        rows.setdefault("time lost, zrun / dcp", []).append(lost["zrun"] / lost["dcp"])
        rows.setdefault("command to first step / torchrun", []).append(
            found["zrun"].steps[0][1] / found["plain"].steps[0][1]
        )
    for name, values in sorted(rows.items()):
        print(f"{name:36}{median(values):8.3f}   {' '.join(f'{value:.3f}' for value in values)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    pairs.add_pairs_option(parser)
    parser.add_argument("--seconds", type=float, default=300)
    parser.add_argument("--jobs", nargs="+", choices=("session", "trainer"), default=("session", "trainer"))
    parser.add_argument("--faults", action="store_true")
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--step-s", type=float)
    args = parser.parse_args()
    args.step_s = args.step_s or (1.0 if args.faults else 0.4)
    if args.faults:
        compare_faults(args)
    else:
        for job in args.jobs:
            compare_steps(job, args.seconds, args.step_s, args.pairs)


if __name__ == "__main__":
    main()
