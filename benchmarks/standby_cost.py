"""Measures how idle standby workers affect step time, using pairs of jobs with and without them.

    python benchmarks/standby_cost.py [--pairs 3] [--steps 1500] [--ms 10]

Runs neutral.py on two gloo ranks. Only steps after the standbys are ready count, and equally many in the baseline.
Prints both mean step times, their ratio, and the step time while the standbys were importing.
"""

import argparse
import json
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
    """(seconds between the steps of rank 0, the first step with all standbys ready; 0 without them)."""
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
        since = datetime.fromisoformat(ready[0]["ts"]).timestamp() if ready else 0.0
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return [later - earlier for earlier, later in pairwise(at)], sum(moment < since for moment in at)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--ms", type=float, default=10.0)
    asked = parser.parse_args()
    ratios = []
    for pair in range(asked.pairs):
        taken, ready = run(asked.steps, asked.ms, standbys=True)
        assert 0 < ready < asked.steps / 2, f"standbys were ready at step {ready} of {asked.steps}: give more steps"
        alone, _ = run(asked.steps, asked.ms, standbys=False)
        beside, without = statistics.mean(taken[ready:]), statistics.mean(alone[ready:])
        ratios.append(beside / without)
        importing = statistics.mean(taken[1:ready])
        print(
            f"pair {pair + 1}: {beside * 1000:.3f} ms beside standbys, {without * 1000:.3f} ms without, ratio "
            f"{ratios[-1]:.4f}; {importing * 1000:.3f} ms until they were ready",
            flush=True,
        )
    print(f"median ratio {statistics.median(ratios):.4f}")


if __name__ == "__main__":
    main()
