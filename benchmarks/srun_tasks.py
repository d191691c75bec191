"""What zrun adds to a job with one srun task per rank: start time, processes, memory and queries to Slurm.

`python -m benchmarks.srun_tasks TASKS` needs root and Slurm's daemons, with which it runs a private cluster.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
from benchmarks import pairs
from tests.clusters.slurm import Slurm, free_ports

SCRIPT = """
import os, pathlib, time
import torch, torch.distributed as dist

dist.init_process_group("gloo", rank=int(os.environ["SLURM_PROCID"]), world_size=int(os.environ["SLURM_NTASKS"]))
while True:
    dist.all_reduce(torch.zeros(4))
    pathlib.Path("training").touch()
    time.sleep(0.5)
"""
SIDES = ("zrun", "bare")


def measure(slurm: Slurm, folder: Path, tasks: int, front: list[str]) -> dict[str, float]:
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    queries = folder / "queries"
    queries.touch()
    (folder / "scontrol").write_text(f'#!/bin/sh\necho >> {queries}\nexec {shutil.which("scontrol")} "$@"\n')
    (folder / "scontrol").chmod(0o755)
    variables = slurm.env | {
        "PATH": f"{folder}:{Path(sys.executable).parent}:{slurm.env['PATH']}",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_ports(1)[0]),
        "XDG_STATE_HOME": str(folder / "state"),
    }

    command = ["srun", f"--ntasks={tasks}", "--overcommit", "--time=4:00:00", *front, "python", "train.py"]
    began = time.monotonic()
    with subprocess.Popen(command, cwd=folder, env=variables):
        try:
            slurm.until("the first collective", (folder / "training").exists, 600)
            start_s = time.monotonic() - began
            sizes = list_python_sizes(folder)
        finally:
            slurm.command("scancel", "--signal=TERM", slurm.command("squeue", "-h", "-t", "R", "-o", "%i"))
    return {
        "start, s": start_s,
        "Python processes": len(sizes),
        "memory, MiB": sum(sizes) / 2**20,
        "queries, with SIGTERM's": len(queries.read_text()),
    }


def list_python_sizes(folder: Path) -> list[int]:
    """Return the proportional set size of each Python process that works in the folder."""
    sizes = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if "python" in process.exe() and Path(process.cwd()).is_relative_to(folder):
                sizes.append(process.memory_full_info().pss)
    return sizes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", type=int)
    pairs.add_pairs_option(parser)
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as top:
        slurm = Slurm(Path(top, "slurm"), nodes=("n1",), is_confined=False)

        def run(side: str, pair: int) -> dict[str, float]:
            return measure(slurm, Path(top, f"{side}-{pair}"), options.tasks, ["zrun"] if side == "zrun" else [])

        try:
            slurm.start()
            with_zrun, bare = pairs.alternate(options.pairs, SIDES, run)
        finally:
            slurm.stop()

    pairs.print_heading(options.pairs, SIDES)
    for name in bare[0]:
        pairs.print_row(name, [figures[name] for figures in with_zrun], [figures[name] for figures in bare])


if __name__ == "__main__":
    main()
