"""A Session whose ranks each save 1 MiB. With FAIL_AT, rank 0 fills the disk of the checkpoints there, and is killed."""

import os
import shutil
import signal
from pathlib import Path

import torch
import torch.distributed as dist

from zrun.worker import Session

RANK = int(os.environ["RANK"])
model = torch.nn.Linear(4, 1)
model.register_buffer("table", torch.full((1 << 18,), float(RANK)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with Session(model=model, optimizer=optimizer) as run:
    for step in run.steps(7500):
        optimizer.step()
        if step == int(os.environ.get("FAIL_AT", "0")):
            run._loop.saver.checkpoints.finish()
            dist.barrier()
            if RANK == 0:
                disk = Path(os.environ["ZRUN_CHECKPOINT_DIR"]).parent
                (disk / "other").write_bytes(bytes(shutil.disk_usage(disk).free - (1 << 19)))
                os.kill(os.getpid(), signal.SIGKILL)
            dist.barrier()
