"""The first rank of each node saves last.pt into one folder. Rank 1 is killed once, two steps after the third save."""

import argparse
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
args = parser.parse_args()
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
network = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(network.parameters(), lr=0.01, momentum=0.9)
done = 0
if args.resume:
    saved = torch.load(args.resume)
    network.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    done = saved["step"]
model = torch.nn.parallel.DistributedDataParallel(network)

for step in range(done + 1, 21):
    model(torch.full((2, 4), step / 10)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 5 == 0 and os.environ["LOCAL_RANK"] == "0":
        torch.save({"model": network.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, f"{rank}.tmp")
        Path(f"{rank}.tmp").replace("last.pt")
    dist.barrier()
    if (rank, step) == (1, 17) and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
dist.barrier()
dist.destroy_process_group()
