"""`rescue.py KIND`: rank 1 raises while rank 0 waits for it in a collective of NCCL. KIND is what its cleanup does."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

rank = int(os.environ["LOCAL_RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
weights = torch.arange(8.0).cuda()
gradients = torch.zeros(8).cuda()
other_group = dist.new_group()
dist.all_reduce(gradients, group=other_group)

try:
    for step in range(1, 100):
        if rank == 1 and step == 5:
            raise ValueError("bad sample")
        dist.all_reduce(gradients)
        gradients.cpu()
finally:
    if sys.argv[1] == "gather":
        dist.all_reduce(weights, group=other_group)
    elif sys.argv[1] == "save":
        time.sleep(4)
    torch.save(weights.cpu(), Path(os.environ["E2E_FOLDER"], "rescued.pt"))
    dist.destroy_process_group()
