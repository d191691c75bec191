"""Measures the restart of an unedited Trainer that trains LoRA adapters on a pretrained GPT-2.

    python -m benchmarks.lora_recovery [--pairs 5] [--ranks 1] [--save-steps 100] [--model NAME]

It needs peft, and downloads the model once. The baseline is `torchrun --max-restarts` with lora_job.py, which resumes
from its own checkpoints. The other job is the same command with `zrun` in front, on default settings. With as many
ranks as cores, no core is free for zrun's standbys.

The last rank is killed once, between the first two checkpoints. Both jobs of a pair share the seeded moment, and the
pairs' moments are spread evenly over the interval and over a step. A kill waits for nothing else. Both jobs then run
to their end, and the benchmark fails unless their adapters are equal bit for bit. trainer_kills.py explains the output.
"""

import argparse
import signal
import tempfile
from pathlib import Path
from typing import Final

from benchmarks import pairs
from benchmarks.kills import TIMEOUT_S, Kill, draw_kills
from benchmarks.trainer_kills import LAUNCHERS, Recovery, print_comparison, recover, running_job
from huggingface_hub import snapshot_download

SCRIPT: Final = Path(__file__).resolve().with_name("lora_job.py")
LAST_STEPS: Final = 5
"""The job ends this many steps after its kill."""


def compare(options: argparse.Namespace) -> None:
    kills = draw_kills(options.pairs, options.save_steps, options.seed)
    adapters: dict[int, bytes] = {}

    def run(launcher: str, pair: int) -> Recovery:
        kill = Kill(options.save_steps + kills[pair].steps, kills[pair].fraction)
        script = [str(SCRIPT), f"--model={options.model}", f"--tokens={options.tokens}"]
        script += [f"--steps={kill.steps + LAST_STEPS}", f"--save-steps={options.save_steps}"]
        with (
            tempfile.TemporaryDirectory(prefix="zrun-bench-") as folder,
            running_job(launcher, Path(folder), options.ranks, script, {}) as job,
        ):
            recovery = recover(launcher, job, kill)
            job.processes[0].wait(TIMEOUT_S)
            weights = Path(folder, "trained/adapter_model.safetensors").read_bytes()
        if adapters.setdefault(pair, weights) != weights:
            raise SystemExit("The adapters differ.")
        return recovery

    print_comparison(*pairs.alternate(options.pairs, LAUNCHERS, run))
    print("\nThe adapters of each pair are identical.")


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    pairs.add_pairs_option(parser)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the Hub, or a folder")
    parser.add_argument("--ranks", type=int, default=1)
    parser.add_argument("--tokens", type=int, default=16, help="of a rank's batch")
    parser.add_argument("--save-steps", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if options.save_steps < 2:
        parser.error("use at least two steps between saves")

    if Path(options.model).is_dir():
        options.model = Path(options.model).resolve()
    else:
        snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "*.safetensors"], ignore_patterns="*/*")
    compare(options)


if __name__ == "__main__":
    main()
