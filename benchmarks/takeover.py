"""What the take-over adds to the start of a job: `python -m benchmarks.takeover [ROUNDS]`.

It times each command from its start until both ranks have their process group. The baseline is the same command, edited
to call `zrun` in place of `torchrun`. They take turns, so that a busy machine slows them alike. The target is at most
1 s.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

BIN = Path(sys.executable).parent
TRAIN = """
import os, time, torch
torch.distributed.init_process_group("gloo")
open("began-" + os.environ["RANK"], "w").write(str(time.time()))
"""
SHELL = "${LAUNCHER:-torchrun} --nproc-per-node 2 train.py\n"
TOOL = f"""#!{sys.executable}
import os, subprocess
subprocess.run([os.environ["LAUNCHER"], "--nproc-per-node", "2", "train.py"], check=True)
"""
FILES = {
    "train.py": TRAIN,
    "train.sh": SHELL,
    "bin/tool": TOOL.replace("import os,", "import torch, os,"),
    "bin/light-tool": TOOL,
}
COMMANDS = {
    "a shell script": ["bash", "train.sh"],
    "a tool that imports torch": ["tool"],
    "a tool that does not": ["light-tool"],
}


def time_start(folder: Path, words: list[str], launcher: str) -> float:
    variables = os.environ | {
        "PATH": f"{folder / 'bin'}:{BIN}:{os.environ['PATH']}",
        "XDG_STATE_HOME": str(folder / "state"),
        "LAUNCHER": launcher,
    }
    began = time.time()
    subprocess.run(words, cwd=folder, env=variables, capture_output=True, check=True)
    return max(float((folder / f"began-{rank}").read_text()) for rank in (0, 1)) - began


def main() -> None:
    rounds = int(sys.argv[1]) if sys.argv[1:] else 5
    edited: dict[str, list[float]] = {name: [] for name in COMMANDS}
    in_front: dict[str, list[float]] = {name: [] for name in COMMANDS}
    with tempfile.TemporaryDirectory() as path:
        folder = Path(path)
        (folder / "bin").mkdir()
        for name, text in FILES.items():
            (folder / name).write_text(text)
            (folder / name).chmod(0o755)
        for _ in range(rounds):
            for name, words in COMMANDS.items():
                edited[name].append(time_start(folder, words, "zrun"))
                in_front[name].append(time_start(folder, ["zrun", *words], "torchrun"))
    for name, seconds in in_front.items():
        baseline = statistics.median(edited[name])
        median = statistics.median(seconds)
        spread = f"from {min(seconds):.2f} to {max(seconds):.2f}"
        print(f"{name:26} edited {baseline:5.2f} s  in front {median:5.2f} s  {median - baseline:+5.2f} s  ({spread})")


if __name__ == "__main__":
    main()
