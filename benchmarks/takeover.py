"""What the take-over adds to the start of a job: `python -m benchmarks.takeover [ROUNDS]`.

It times each command from its start until both ranks have their process group, and subtracts the time of
`zrun --nproc-per-node 2`. The commands take turns, so that a busy machine slows them alike. The target is at most 1 s.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

BIN = Path(sys.executable).parent
LAUNCH = ["--nproc-per-node", "2", "train.py"]
FILES = {
    "train.py": "import os, time, torch\ntorch.distributed.init_process_group('gloo')\n"
    "open('began-' + os.environ['RANK'], 'w').write(str(time.time()))\n",
    "train.sh": f"torchrun {' '.join(LAUNCH)}\n",
    "bin/tool": f"#!{sys.executable}\nimport subprocess\nsubprocess.run({['torchrun', *LAUNCH]}, check=True)\n",
}
COMMANDS = {"in place of torchrun": LAUNCH, "a shell script": ["bash", "train.sh"], "a Python tool": ["tool"]}


def time_start(folder: Path, words: list[str]) -> float:
    own = {"PATH": f"{folder / 'bin'}:{BIN}:{os.environ['PATH']}", "XDG_STATE_HOME": str(folder / "state")}
    began = time.time()
    subprocess.run([BIN / "zrun", *words], cwd=folder, env=os.environ | own, capture_output=True, check=True)
    return max(float((folder / f"began-{rank}").read_text()) for rank in (0, 1)) - began


def main() -> None:
    rounds = int(sys.argv[1]) if sys.argv[1:] else 5
    with tempfile.TemporaryDirectory() as path:
        folder = Path(path)
        (folder / "bin").mkdir()
        for name, text in FILES.items():
            (folder / name).write_text(text)
            (folder / name).chmod(0o755)
        times: dict[str, list[float]] = {name: [] for name in COMMANDS}
        for _ in range(rounds):
            for name, words in COMMANDS.items():
                times[name].append(time_start(folder, words))
    baseline = statistics.median(times["in place of torchrun"])
    for name, seconds in times.items():
        median = statistics.median(seconds)
        print(
            f"{name:22} {median:5.2f} s  {median - baseline:+5.2f} s  (from {min(seconds):.2f} to {max(seconds):.2f})"
        )


if __name__ == "__main__":
    main()
