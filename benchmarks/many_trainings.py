"""Measures a script that runs many short trainings, as Trainer's own test suite does, bare and behind `zrun`.

It prints the time from the end of the first training to the end of the last, so the start of either command and the
imports of the first training are left out.

    python benchmarks/many_trainings.py [--trainings 40] [--pairs 1]
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

JOB = Path(__file__).with_name("many_trainings_job.py")
PREFIXES = {"bare": [], "zrun": [str(Path(sys.executable).with_name("zrun"))]}


def run(launcher: str, trainings: int) -> float:
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "seconds.json")
        command = [*PREFIXES[launcher], sys.executable, str(JOB), str(trainings + 1), str(result)]
        done = subprocess.run(command, cwd=folder, check=False, capture_output=True, text=True)
        if done.returncode:
            raise SystemExit(f"the {launcher} run ended with {done.returncode}:\n{done.stdout}\n{done.stderr}")
        return sum(json.loads(result.read_text())[1:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trainings", type=int, default=40)
    parser.add_argument("--pairs", type=int, default=1)
    options = parser.parse_args()
    seconds: dict[str, list[float]] = {launcher: [] for launcher in PREFIXES}
    for pair in range(options.pairs):
        for launcher in reversed(PREFIXES) if pair % 2 else PREFIXES:
            seconds[launcher].append(run(launcher, options.trainings))
    bare = median(seconds["bare"])
    watched = median(seconds["zrun"])
    added_ms = (watched - bare) / options.trainings * 1e3
    print(f"{options.trainings} trainings: {bare:.1f} s bare, {watched:.1f} s behind zrun")
    print(f"{watched / bare:.2f} x, or {added_ms:.0f} ms more for each")


if __name__ == "__main__":
    main()
