"""What `zrun` in front of a command adds to its start and its end: `python -m benchmarks.start [ROUNDS [WORD]]`.

Each command runs bare and behind zrun in turns, so that a busy machine slows them alike. Its start lasts until a script
prints its first line, or until both ranks have their process group. Its end lasts from then until the command returns.
A last run of the script counts zrun's own processes beside it, and adds up their proportional set sizes (PSS).

WORD selects the commands whose names contain it. The targets are 1.5 s added for the script, 1.15 x for torchrun, and
120 MiB.
"""

import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import psutil

BIN = Path(sys.executable).parent
SAY_READY = 'os.write(1, f"ready at {time.time()}\\n".encode())\n'
TOOL = f"""#!{sys.executable}
import subprocess, torch
subprocess.run(["torchrun", "--nproc-per-node", "2", "train.py"], check=True)
"""
FILES = {
    "hello.py": f"import os, time\n{SAY_READY}",
    "wait.py": "import os, time\nprint(os.getpid(), flush=True)\nwhile not os.path.exists('end'):\n    time.sleep(0.1)",
    "train.py": f'import os, time, torch\ntorch.distributed.init_process_group("gloo")\n{SAY_READY}',
    "train.sh": "torchrun --nproc-per-node 2 train.py\n",
    "bin/tool": TOOL,
}
COMMANDS = {
    "python hello.py": ["python", "hello.py"],
    "torchrun, two ranks": ["torchrun", "--nproc-per-node", "2", "train.py"],
    "a shell script": ["bash", "train.sh"],
    "a Python tool": ["tool"],
}
SETTLE_S = 3.0
"""How long the script runs before memory is read. zrun's processes are still starting at its first line."""


@dataclass(frozen=True)
class Times:
    start_s: float
    end_s: float


def environment(folder: Path) -> dict[str, str]:
    path = f"{folder / 'bin'}:{BIN}:{os.environ['PATH']}"
    return os.environ | {"PATH": path, "XDG_STATE_HOME": str(folder / "state")}


def time_command(folder: Path, words: list[str]) -> Times:
    """The script reads the clock. Its output would be no good measure, because a pipe may hold it back."""
    began = time.time()
    done = subprocess.run(words, cwd=folder, env=environment(folder), capture_output=True, text=True, check=True)
    ended = time.time()
    ready = max(map(float, re.findall(r"ready at (\S+)", done.stdout)))
    return Times(ready - began, ended - ready)


def measure_memory(folder: Path) -> dict[str, float]:
    """Return the PSS in MiB of each process of `zrun python wait.py`, other than the script's."""
    with subprocess.Popen(
        ["zrun", "python", "wait.py"],
        cwd=folder,
        env=environment(folder),
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as command:
        try:
            assert command.stdout is not None
            script = int(command.stdout.readline())
            time.sleep(SETTLE_S)
            root = psutil.Process(command.pid)
            own = [process for process in (root, *root.children(recursive=True)) if process.pid != script]
            return {describe(process): process.memory_full_info().pss / 2**20 for process in own}
        finally:
            (folder / "end").touch()


def describe(process: psutil.Process) -> str:
    words = process.cmdline()
    if "-m" not in words:
        return "the command"
    module, *arguments = words[words.index("-m") + 1 :]
    return arguments[0] if module == "zrun.cli.main" else module.removesuffix(".main").rpartition(".")[2]


def print_row(name: str, bare: list[Times], behind: list[Times]) -> None:
    bare_s = statistics.median(times.start_s for times in bare)
    starts = [times.start_s for times in behind]
    start_s = statistics.median(starts)
    bare_end_s, end_s = (statistics.median(times.end_s for times in runs) for runs in (bare, behind))
    print(
        f"{name:20} start: bare {bare_s:4.2f} s, zrun {start_s:4.2f} s ({min(starts):.2f} to {max(starts):.2f}), "
        f"{start_s - bare_s:+.2f} s, {start_s / bare_s:5.2f} x;  end: bare {bare_end_s:.2f} s, zrun {end_s:.2f} s",
        flush=True,
    )


def main() -> None:
    rounds = int(sys.argv[1]) if sys.argv[1:] else 5
    word = sys.argv[2] if sys.argv[2:] else ""
    with tempfile.TemporaryDirectory() as path:
        folder = Path(path)
        (folder / "bin").mkdir()
        for name, text in FILES.items():
            (folder / name).write_text(text)
            (folder / name).chmod(0o755)
        for name, words in COMMANDS.items():
            if word in name:
                pairs = [(time_command(folder, words), time_command(folder, ["zrun", *words])) for _ in range(rounds)]
                print_row(name, [pair[0] for pair in pairs], [pair[1] for pair in pairs])
        sizes = measure_memory(folder)
    parts = ", ".join(f"{name} {size:.0f}" for name, size in sizes.items())
    print(f"beside a script: {len(sizes)} processes with {sum(sizes.values()):.0f} MiB ({parts})")


if __name__ == "__main__":
    main()
