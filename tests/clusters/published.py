"""A script whose rank 0 publishes a port and an output folder in a file, for which the other ranks wait.

Each start adds a line to `starts-RANK`, with numbers from unseeded generators. Under zrun, each rank also lists what
zrun's objects still hold of another job than its own. Training goes on for as long as the file `slow` exists.
"""

import argparse
import gc
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist

RANK = int(os.environ.get("RANK") or os.environ["SLURM_PROCID"])
SIZE = int(os.environ.get("WORLD_SIZE") or os.environ["SLURM_NTASKS"])
JOB_VARIABLE = "zrun_job".upper()  # a script that spells it out is started a second time


def publish():
    file = Path(f"published-{os.environ['SLURM_JOB_ID']}")
    if RANK == 0:
        own_starts = len(Path("starts-0").read_text().splitlines())
        while not Path("starts-1").exists() or len(Path("starts-1").read_text().splitlines()) < own_starts:
            time.sleep(0.1)
        time.sleep(2)  # rank 0 is to come last
        with socket.create_server(("127.0.0.1", 0)) as probe:
            file.write_text(f"{probe.getsockname()[1]} {tempfile.mkdtemp(prefix='out-', dir='.')}")
    while not (file.exists() and (text := file.read_text())):
        time.sleep(0.1)
    return text.split()


def find_holders(job):
    """Yield the attributes of zrun's objects and the variables that have a path of this job."""
    for value in gc.get_objects():
        if str(type(value).__module__).startswith("zrun."):
            for name in (*getattr(value, "__dict__", ()), *getattr(value, "__slots__", ())):
                held = getattr(value, name, None)
                parts = held if type(held) in (list, tuple) else [held]
                if any(isinstance(part, str | Path) and job in str(part) for part in parts):
                    yield f"{type(value).__name__}.{name}"
    yield from (name for name, value in os.environ.items() if job in value)


parser = argparse.ArgumentParser()
parser.add_argument("--resume")
arguments = parser.parse_args()
first_job = os.environ.get(JOB_VARIABLE)
print(f"task {RANK} sets up", flush=True)
echo = subprocess.Popen(["cat"], stdin=subprocess.PIPE, text=True)
with Path(f"starts-{RANK}").open("a") as starts:
    print(random.random(), torch.rand(1).item(), file=starts)

port, folder = publish()
dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=RANK, world_size=SIZE)
echo.communicate(f"the child of task {RANK} still prints\n")
folders = [None] * SIZE
dist.all_gather_object(folders, folder)
assert len(set(folders)) == 1

model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
step = 0
if arguments.resume:
    saved = torch.load(arguments.resume)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    step = saved["step"]

is_slow = torch.tensor(1)
while is_slow or step % 5:
    step += 1
    optimizer.zero_grad()
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    if RANK == 0:
        sys.stdout.write(f"step {step}\n")
        if step % 5 == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, f"{step}.pt")
    if step == 6 and first_job != os.environ.get(JOB_VARIABLE):
        Path(f"holders-{RANK}").write_text(" ".join(find_holders(first_job)))
    is_slow = torch.tensor(int(Path("slow").exists()))
    dist.all_reduce(is_slow)
    time.sleep(0.3)
dist.destroy_process_group()
