"""Measures how standby workers affect step time, using pairs of jobs with and without them.

    python benchmarks/standby_cost.py [--pairs 3] [--steps 1500] [--ms 10]

Runs neutral.py on two gloo ranks. Prints the mean step time relative to the same steps without standbys: while the
standbys import, and once they are ready. With `--ms 0` the ranks never sleep, which makes a node with two cores busy.
"""

import argparse
import json
import math
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Final

HERE: Final = Path(__file__).resolve().parent
READY: Final = '"ready": [0, 1]'


def run(steps: int, ms: float, *, standbys: bool) -> tuple[list[float], int]:
    """(seconds between the steps of rank 0, the first step with all standbys ready; the last if they never are)."""
    folder = Path(tempfile.mkdtemp(prefix="zrun-bench-"))
    (folder / "job.yaml").write_text(
        f"name: bench\nnproc_per_node: 2\nstandby: {{enabled: {str(standbys).lower()}}}\n"
        f"run: {HERE / 'neutral.py'} --session --steps {steps} --pause {ms / 1000:g}\n"
    )
    env = os.environ | {"BENCH_FOLDER": str(folder), "OMP_NUM_THREADS": "1", "XDG_STATE_HOME": str(folder / "state")}
    try:
        subprocess.run(
            [sys.executable, "-m", "zrun.cli.main", "launch", "job.yaml"],
            cwd=folder,
            env=env,
            check=True,
            capture_output=True,
        )
        at = [s["t"] for s in map(json.loads, (folder / "steps.jsonl").read_text().splitlines()) if s["rank"] == 0]
        log = next(folder.glob("runs/*/agent.log"))
        ready = [json.loads(line) for line in log.read_text().splitlines() if READY in line]
        since = datetime.fromisoformat(ready[0]["ts"]).timestamp() if ready else math.inf
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return [later - earlier for earlier, later in pairwise(at)], sum(moment < since for moment in at)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--ms", type=float, default=10.0)
    asked = parser.parse_args()
    ratios: dict[str, list[float]] = {}
    for pair in range(asked.pairs):
        taken, ready = run(asked.steps, asked.ms, standbys=True)
        alone, _ = run(asked.steps, asked.ms, standbys=False)
        for name, steps in {"importing": slice(1, ready), "ready": slice(ready, None)}.items():
            if taken[steps]:
                beside, without = statistics.mean(taken[steps]), statistics.mean(alone[steps])
                ratios.setdefault(name, []).append(beside / without)
                print(
                    f"pair {pair + 1}, standbys {name} for {sum(taken[steps]):.1f} s: {beside * 1000:.3f} ms, "
                    f"{without * 1000:.3f} ms without, ratio {beside / without:.4f}",
                    flush=True,
                )
    for name, values in ratios.items():
        print(f"{name}: median ratio {statistics.median(values):.4f}")


if __name__ == "__main__":
    main()
