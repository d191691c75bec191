"""Resumes with --resume DIR, and saves two files into a new output directory at every start.

With --faults, rank 1 is killed while rank 0 is between the files of step 10, and rank 0 between those of step 15.
"""

import argparse
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
parser.add_argument("--faults", action="store_true")
args = parser.parse_args()
dist.init_process_group("gloo")
rank, restarts = dist.get_rank(), int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer, done = torch.optim.Adam(model.parameters()), 0
if args.resume:
    model.load_state_dict(torch.load(Path(args.resume, "model.pt")))
    optimizer.load_state_dict(torch.load(Path(args.resume, "optimizer.pt")))
    done = int(args.resume.rpartition("-")[2])
out = Path("out", str(time.time_ns()))


def wait_for(name):
    """Writes meanwhile, as the save of a large model does."""
    with Path(os.devnull).open("wb") as sink:
        while not Path(name).exists():
            sink.write(bytes(1 << 20))
            time.sleep(0.05)


for step in range(done + 1, 19):
    model(torch.full((2, 4), float(step + rank))).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 5 == 0 and rank == 0:
        (folder := out / f"checkpoint-{step}").mkdir(parents=True)
        torch.save(model.state_dict(), folder / "model.pt")
        if args.faults and (restarts, step) == (0, 10):
            Path("saving").touch()
            wait_for("go on")
        if args.faults and (restarts, step) == (1, 15):
            os.kill(os.getpid(), signal.SIGKILL)
        torch.save(optimizer.state_dict(), folder / "optimizer.pt")
    if args.faults and (restarts, step, rank) == (0, 10, 1):
        wait_for("saving")
        os.kill(os.getpid(), signal.SIGKILL)
if rank == 0:
    Path("weights").write_text(repr([parameter.tolist() for parameter in model.parameters()]))
dist.destroy_process_group()
