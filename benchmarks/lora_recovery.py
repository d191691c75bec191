"""Measures what a kill costs the typical job: an unedited Trainer that trains LoRA adapters on a pretrained GPT-2.

    python -m benchmarks.lora_recovery [--ranks 1] [--kills 3] [--save-steps 100] [--under zrun torchrun] [--to FOLDER]

It needs peft, and downloads the model once. The baseline is `torchrun --max-restarts` with lora_job.py, which resumes
from its own checkpoints. The other job is the same command with `zrun` in front, on default settings.

After the first checkpoint, the last rank is killed once in each save interval. The seeded moments are the same for
both jobs, and are spread evenly over an interval and over a step. A kill waits for nothing else. Both jobs then run to
their end, and the benchmark fails unless their adapters are equal bit for bit.

Each kill prints the seconds until the end of the first new step, and their parts:

    start    until the script's first line runs again
    imports  the script's imports
    set-up   its tokenizer, data, model and Trainer
    restore  until the first step begins
    repeat   the steps that had been completed before
    step     the first new step

`--to` keeps the jobs' directories and results, so that the two can be run one at a time.
"""

import argparse
import hashlib
import json
import os
import random
import signal
import sys
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import mean, median
from typing import Final

from benchmarks.kills import TIMEOUT_S, Kill, MarkedJob, draw_kills, split_time
from huggingface_hub import snapshot_download

SCRIPT: Final = Path(__file__).resolve().with_name("lora_job.py")
LAUNCHERS: Final = ("zrun", "torchrun")
RESTART: Final = ("start", "imports", "set-up", "restore")
LAST_STEPS: Final = 5
"""The job ends this many steps after its last kill."""
OTHER_INTERVALS: Final = (10, 100, 200, 500, 1000)
LONG_PAUSE: Final = 10
"""Under zrun, a pause between steps that is this many times the usual one counts as a snapshot."""
SNAPSHOT_SHARE: Final = 0.005
"""The share of the training time that zrun spends on snapshots by default."""


@dataclass(frozen=True)
class Outcome:
    """One job. Times are in seconds, and the lists have an entry for each kill."""

    parts: list[dict[str, float]]
    repeated: list[int]
    first_step_s: float
    step_s: float
    """The mean, with saves and snapshots."""
    save_s: float
    """The median pause after a step that Trainer saves."""
    snapshot_s: float
    """The median of the long pauses after other steps, or 0 if there are none."""
    total_s: float
    adapters: str
    """The digest of the trained weights."""

    def mean_s(self, *names: str) -> float:
        """The mean time of these parts, or of all."""
        return mean(sum(parts[name] for name in names or parts) for parts in self.parts)


def plan_kills(count: int, every: int, seed: int) -> list[Kill]:
    """One kill in each interval after the first, in a seeded order. Their steps count from the job's start."""
    kills = random.Random(seed).sample(draw_kills(count, every, seed), count)
    return [Kill(number * every + kill.steps, kill.fraction) for number, kill in enumerate(kills, 1)]


def start(launcher: str, folder: Path, options: argparse.Namespace, steps: int) -> MarkedJob:
    tools = Path(sys.executable).parent
    command = ["torchrun", "--standalone", f"--nproc-per-node={options.ranks}", f"--max-restarts={options.kills}"]
    command += [str(SCRIPT), f"--model={options.model}", f"--tokens={options.tokens}"]
    command += [f"--steps={steps}", f"--save-steps={options.save_steps}"]
    env = os.environ | {
        "PATH": f"{tools}{os.pathsep}{os.environ['PATH']}",
        "XDG_STATE_HOME": str(folder / "state"),
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",  # so that no restart waits for the network
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # without this, torchrun's restarts with gloo often hang
    }
    folder.mkdir(parents=True)
    job = MarkedJob(folder, victim=options.ranks - 1)
    job.start([({}, ["zrun", *command] if launcher == "zrun" else command)], env)
    return job


def recover(job: MarkedJob, kill: Kill) -> tuple[dict[str, float], int]:
    """Kill a rank and wait for the first new step. Return the parts of that time, and the number of repeated steps."""
    killed, completed = job.kill_during(kill.steps + 1, kill.fraction)
    new, repeated = job.first_new_step(completed[-1]["step"])

    restarted = min(mark["t"] for mark in job.marks("script", killed))

    def on_all_ranks(name: str) -> float:
        """When the last of the new processes had its first such mark."""
        firsts = {mark["rank"]: mark["t"] for mark in reversed(job.marks(name, killed)) if mark["t"] >= restarted}
        return max(firsts.values())

    points = {
        "start": on_all_ranks("script"),
        "imports": on_all_ranks("imported"),
        "set-up": on_all_ranks("built"),
        "restore": on_all_ranks("begin"),
        "repeat": max(repeated, default=killed),
        "step": new["t"],
    }
    return split_time(killed, points), len(repeated)


def run(launcher: str, folder: Path, options: argparse.Namespace, kills: list[Kill]) -> Outcome:
    job = start(launcher, folder, options, kills[-1].steps + LAST_STEPS)
    process = job.processes[0]
    all_parts, all_repeated = [], []
    try:
        for kill in kills:
            parts, repeated = recover(job, kill)
            all_parts.append(parts)
            all_repeated.append(repeated)
            listed = ", ".join(f"{name} {seconds:.2f}" for name, seconds in parts.items())
            print(f"{launcher:10}{sum(parts.values()):6.2f} s, {repeated:3} repeated: {listed}", flush=True)
        process.wait(TIMEOUT_S)
    finally:
        process.terminate()
        job.wait_for_exit()
        if process.returncode:
            print(f"{launcher} ended with {process.returncode}:", *job.output()[-20:], sep="\n")
    ends = job.times("step")
    save_s, snapshot_s = measure_pauses(job, options.save_steps)
    return Outcome(
        all_parts,
        all_repeated,
        first_step_s=ends[0] - job.began,
        step_s=mean(seconds for _, seconds in job.periods()),
        save_s=save_s,
        snapshot_s=snapshot_s,
        total_s=ends[-1] - job.began,
        adapters=hashlib.sha256((folder / "trained/adapter_model.safetensors").read_bytes()).hexdigest(),
    )


def measure_pauses(job: MarkedJob, every: int) -> tuple[float, float]:
    """Return the median time between two steps on rank 0: at Trainer's saves, and where it is long without one."""
    begins = {(mark["pid"], mark["step"] - 1): mark["t"] for mark in job.marks("begin")}
    saves, others = [], []
    for mark in job.marks("step"):
        if mark["rank"] == 0 and (begun := begins.get((mark["pid"], mark["step"]))):
            (others if mark["step"] % every else saves).append(begun - mark["t"])
    usual_s = median(others)
    return median(saves), median([seconds for seconds in others if seconds > LONG_PAUSE * usual_s] or [0.0])


def compare(ours: Outcome, theirs: Outcome) -> None:
    def row(name: str, own: float, other: float) -> None:
        print(f"{name:28}{own:9.3f}{other:10.3f}{own / other if other else float('nan'):8.2f} x")

    print(f"\n{'means':28}{'zrun':>9}{'torchrun':>10}")
    row("kill to first new step", ours.mean_s(), theirs.mean_s())
    row("  the restart", ours.mean_s(*RESTART), theirs.mean_s(*RESTART))
    for name in RESTART:
        row(f"    {name}", ours.mean_s(name), theirs.mean_s(name))
    row("  the repeated steps", ours.mean_s("repeat"), theirs.mean_s("repeat"))
    row("    their number", mean(ours.repeated), mean(theirs.repeated))
    row("  the first new step", ours.mean_s("step"), theirs.mean_s("step"))
    row("command to first step", ours.first_step_s, theirs.first_step_s)
    row("a step", ours.step_s, theirs.step_s)
    row("the pause for a save", ours.save_s, theirs.save_s)
    row("command to last step", ours.total_s, theirs.total_s)


def extrapolate(ours: Outcome, theirs: Outcome) -> None:
    """Print the mean cost of a kill late in a long job. It repeats half the steps between two saves or snapshots.

    zrun takes a snapshot at each of Trainer's saves. All that it adds to that pause is charged to the snapshots' budget
    here, and the rest buys evenly spaced snapshots in between.
    """
    print(f"\ncomputed for a long job, from these parts and a snapshot of {ours.snapshot_s:.3f} s:")
    for every in OTHER_INTERVALS:
        interval_s = every * theirs.step_s
        left_s = max(0.0, SNAPSHOT_SHARE * interval_s - (ours.save_s - theirs.save_s))
        repeat_s = (every - 1) / 2 * theirs.step_s
        own = ours.mean_s(*RESTART, "step") + repeat_s / (1 + left_s / ours.snapshot_s)
        other = theirs.mean_s(*RESTART, "step") + repeat_s
        share = theirs.save_s / interval_s
        print(f"{every:5} steps: {own:.1f} s against {other:.1f} s, {own / other:.2f} x; saves take {share:.2%}")


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="openai-community/gpt2", help="a name on the Hub, or a folder")
    parser.add_argument("--ranks", type=int, default=1)
    parser.add_argument("--tokens", type=int, default=16, help="of a rank's batch")
    parser.add_argument("--save-steps", type=int, default=100)
    parser.add_argument("--kills", type=int, default=3)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--under", nargs="+", choices=LAUNCHERS, default=LAUNCHERS)
    parser.add_argument("--to", type=Path)
    options = parser.parse_args()
    if options.kills < 1 or options.save_steps < 2:
        parser.error("use at least one kill, and at least two steps between saves")
    if Path(options.model).is_dir():
        options.model = Path(options.model).resolve()
    else:
        snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "*.safetensors"], ignore_patterns="*/*")
    kills = plan_kills(options.kills, options.save_steps, options.seed)
    print("kills after steps", *(f"{kill.steps + kill.fraction:.2f}" for kill in kills), flush=True)
    with tempfile.TemporaryDirectory(prefix="zrun-bench-") as scratch:
        top = (options.to or Path(scratch)).resolve()
        for launcher in options.under:
            outcome = run(launcher, top / launcher, options, kills)
            (top / f"{launcher}.json").write_text(json.dumps(asdict(outcome)))
        results = [top / f"{launcher}.json" for launcher in LAUNCHERS]
        if not all(path.exists() for path in results):
            return
        ours, theirs = (Outcome(**json.loads(path.read_text())) for path in results)
    compare(ours, theirs)
    if ours.snapshot_s:
        extrapolate(ours, theirs)
    if ours.adapters != theirs.adapters:
        raise SystemExit("\nThe adapters differ.")
    print("\nThe adapters are identical.")


if __name__ == "__main__":
    main()
