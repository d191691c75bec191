"""Resumes only with --resume, and keeps one checkpoint and an open log. Rank 1 is killed once, after step 10."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, restarts = dist.get_rank(), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
stable = [list(set("abcdefghijkl")), torch.rand(1).item(), os.environ["TORCHELASTIC_RUN_ID"]]
Path(f"stable.{restarts}.{rank}").write_text(json.dumps(stable))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
done = torch.load("last.pt")["step"] if "--resume" in sys.argv else 0
with Path(f"steps.{rank}").open("a", buffering=1) as log:
    for step in range(done + 1, 16):
        log.write(f"{step}\n")
        model(torch.randn(8, 4)).sum().backward()
        optimizer.step()
        if step % 5 == 0 and rank == 0:
            torch.save({"step": step}, "last.pt")
        dist.barrier()
        if (restarts, step) == (0, 10):
            while rank == 0 or Path("hold").exists():
                time.sleep(0.05)
            os.kill(os.getpid(), signal.SIGKILL)
