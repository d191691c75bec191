"""A DDP job with loader workers. Its steps take the seconds in its argument, until a file `hurry` exists."""

import sys
import time
from pathlib import Path

import torch

from zrun.worker import Loader, Session

if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 2))
    optimizer = torch.optim.AdamW(model.parameters())
    data = Loader(list(torch.ones(64, 4)), global_batch=8, num_workers=2)
    with Session(model=model, optimizer=optimizer, data=data) as run:
        for batch in run.steps(total=200):
            if not Path("hurry").exists():
                time.sleep(float(sys.argv[1]))
            (model(batch).sum() * run.weight).backward()
            optimizer.step()
            optimizer.zero_grad()
    torch.distributed.destroy_process_group()
