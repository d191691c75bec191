"""Runs one real job for each kind of stall on default settings, and measures when zrun names and ends it.

    eval "$(python -m tests.null_gpu.build --compute)"
    python benchmarks/hangs.py [CASE ...]

The jobs need two GPUs, or the null GPU. For `huge-timeout` and `driver`, it reports the announced end and does not wait
for it. `save` takes 11 minutes, and the others at most 4.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

SCRIPT: Final = Path(__file__).resolve().with_name("hangs_job.py")
CASES: Final = ("cycle", "kernel", "loader", "save", "huge-timeout", "driver")
ONLY_ANNOUNCED: Final = {"huge-timeout", "driver"}
ZRUN: Final = (sys.executable, "-m", "zrun.cli.main")


def measure(case: str, folder: Path) -> str:
    env = os.environ | {"XDG_STATE_HOME": str(folder / "state"), "NULL_GPU_DIR": str(folder)}
    console = folder / "console"
    command = [*ZRUN, "--nproc-per-node", "1" if case == "driver" else "2", str(SCRIPT), case]
    with console.open("wb") as output:
        job = subprocess.Popen(command, cwd=folder, env=env, stdout=output, stderr=output)

    def ask(*words: str) -> str:
        return subprocess.run([*ZRUN, *words], cwd=folder, env=env, capture_output=True, text=True, check=False).stdout

    def wait_for_line(offset: int, *words: str) -> float:
        while not any(word in console.read_text()[offset:] for word in words):
            if job.poll() is not None:
                raise RuntimeError(f"the job has ended:\n{console.read_text()}")
            time.sleep(0.2)
        return time.time()

    try:
        mark = folder / "stalled"
        while job.poll() is None and not (mark.exists() and mark.read_text()):
            time.sleep(0.2)
        offset = len(console.read_text())
        named_at = wait_for_line(offset, "suspected hang: ", "RECOVERING", "FAILED")
        began_at = float(mark.read_text().split()[0])
        result = f"named after {named_at - began_at:.0f} s"

        if stall := json.loads(ask("status", "--json")).get("stall"):
            length = "never" if stall["ends_at"] is None else f"after {stall['stalled_s'] + stall['ends_in_s']:.0f} s"
            result += f", end announced: {length}"
            print(ask("status"), file=sys.stderr)
        if case not in ONLY_ANNOUNCED:
            result += f", ended after {wait_for_line(offset, 'RECOVERING', 'FAILED') - began_at:.0f} s"
        return result
    finally:
        ask("stop", "--now")
        job.wait()
        print(console.read_text(), file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    cases = parser.parse_args().cases or CASES
    if unknown := set(cases) - set(CASES):
        parser.error(f"no such case: {', '.join(sorted(unknown))}")
    for case in cases:
        with tempfile.TemporaryDirectory(prefix="zrun-hangs-") as folder:
            print(f"{case:13} {measure(case, Path(folder))}", flush=True)


if __name__ == "__main__":
    main()
