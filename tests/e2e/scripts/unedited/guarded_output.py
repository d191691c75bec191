"""Refuses an existing output folder, also with --resume. Rank 1 is killed in step 8 of the first attempt."""

import argparse
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
parser.add_argument("--retry", choices=["passes", "fails", "waits"], default="passes")
args = parser.parse_args()
is_restart = Path(".killed").exists()
output = Path("results")
if output.exists():
    raise FileExistsError(f"refusing to write into {output}")

dist.init_process_group("gloo")
dist.barrier()
output.mkdir(exist_ok=True)
(output / "config.txt").write_text("later" if is_restart else "first")
if is_restart and args.retry == "fails":
    raise ValueError("something else")
if is_restart and args.retry == "waits":
    time.sleep(600)

torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
done = 0
if args.resume and Path(args.resume).is_file():
    state = torch.load(args.resume)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    done = state["step"]
for step in range(done + 1, 11):
    if step == 8 and dist.get_rank() == 1 and not is_restart:
        Path(".killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    model(torch.full((2, 4), float(step))).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 5 == 0 and dist.get_rank() == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        torch.save(state, output / f"{step}.pt")
dist.destroy_process_group()
