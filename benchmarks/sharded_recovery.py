"""Measures what a kill costs examples/sharded: Trainer with FSDP2 in bf16, streamed data and loader workers.

    python -m benchmarks.sharded_recovery [--pairs 5] [--save-steps 500] [--saves-before 0]

Two ranks compute on the null GPU of the tests. The baseline is `torchrun --max-restarts`, and the other job is the same
command with `zrun` in front, on default settings. Both run a copy of the example that marks its progress, saves every
`--save-steps`, and resumes from its newest checkpoint.

A kill at a random moment costs the baseline half an interval on average. So the last rank is killed at a seeded moment
in the middle fifth of an interval, which both jobs of a pair share. By default that is the first interval, which takes
the least time to measure: the baseline then has no checkpoint to load and no data to skip. `--saves-before` chooses a
later one. trainer_kills.py explains the output.
"""

import argparse
import os
import re
import shutil
import signal
import tempfile
import textwrap
from pathlib import Path
from typing import Final

from benchmarks import pairs
from benchmarks.kills import Kill, draw_kills
from benchmarks.trainer_kills import LAUNCHERS, Recovery, print_comparison, recover, running_job
from tests.null_gpu import build

EXAMPLE: Final = Path(__file__).resolve().parents[1] / "examples/sharded"
PLANNED_STEPS: Final = 10_000
"""The length that the job announces. It is ended after its first new step."""

# The marks are pasted in, because a further module of the script's own would change what standbys preload.
FIRST_LINES: Final = """
import json, os, time

def mark(name, step=0):
    line = {"mark": name, "step": step, "t": time.time(), "pid": os.getpid(), "rank": int(os.environ["RANK"])}
    with open("marks.jsonl", "a") as file:
        print(json.dumps(line), file=file)

mark("script")
"""
TRAINING: Final = """
from transformers import TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

class Marks(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        mark("begin", state.global_step + 1)

    def on_step_end(self, args, state, control, **_):
        mark("step", state.global_step)

trainer.add_callback(Marks())
mark("built")
trainer.train(resume_from_checkpoint=get_last_checkpoint(options.output) if os.path.isdir(options.output) else None)
"""


def copy_example(folder: Path, save_steps: int) -> None:
    for module in EXAMPLE.glob("*.py"):
        (folder / module.name).write_text(module.read_text())

    source = (folder / "train.py").read_text()
    edits = {
        r"^    parser = ": '    mark("imported")\n    parser = ',
        r"save_steps=[\w.]+": f"save_steps={save_steps}",
        r"^    trainer\.train\(\)$": textwrap.indent(TRAINING, "    "),
    }
    for pattern, replacement in edits.items():
        source, count = re.subn(pattern, replacement, source, flags=re.MULTILINE)
        if count != 1:
            raise SystemExit(f"{EXAMPLE}/train.py has {count} matches of {pattern} instead of one")
    (folder / "train.py").write_text(FIRST_LINES + source)


def install_null_gpu(folder: Path) -> dict[str, str]:
    """Install its kernels like a package, and return the job's variables.

    From the tests' folder they would count as the user's code, and no standby preloads a torch that imports such code.
    """
    packages = folder / "site-packages"
    shutil.copytree(build.HERE / "autoload", packages)
    shutil.copy(build.HERE / "compute.py", packages / "null_gpu.py")
    (entry_points,) = packages.glob("*/entry_points.txt")
    entry_points.write_text("[torch.backends]\nnull_gpu = null_gpu:install\n")

    python_path = f"{build.packages(build.NEWEST)}{os.pathsep}{packages}"
    return build.computing_variables() | {"PYTHONPATH": python_path, "NULL_GPU_DIR": str(folder)}


def compare(options: argparse.Namespace) -> None:
    fifth = options.save_steps // 5
    earliest_step = options.saves_before * options.save_steps + 2 * fifth
    kills = draw_kills(options.pairs, fifth, options.seed)
    script = ["train.py", f"--steps={PLANNED_STEPS}"]

    def run(launcher: str, pair: int) -> Recovery:
        with tempfile.TemporaryDirectory(prefix="zrun-bench-") as folder:
            copy_example(Path(folder), options.save_steps)
            variables = install_null_gpu(Path(folder)) | {"HF_HOME": f"{folder}/huggingface"}
            with running_job(launcher, Path(folder), 2, script, variables) as job:
                return recover(launcher, job, Kill(earliest_step + kills[pair].steps, kills[pair].fraction))

    print_comparison(*pairs.alternate(options.pairs, LAUNCHERS, run))


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    pairs.add_pairs_option(parser)
    parser.add_argument("--save-steps", type=int, default=500)
    parser.add_argument("--saves-before", type=int, default=0)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if options.save_steps < 5 or options.saves_before < 0:
        parser.error("use at least five steps between saves, and no negative number of saves")
    compare(options)


if __name__ == "__main__":
    main()
