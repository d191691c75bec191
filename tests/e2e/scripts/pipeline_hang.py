"""A pipeline without zrun's API. STAGE hangs in step 25, after it has sent its first micro-batch."""

import itertools
import sys
import threading

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

dist.init_process_group("gloo")
rank, stages = dist.get_rank(), dist.get_world_size()
part = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 4))
calls = itertools.count()
step = 0


def hang(*_):
    if (rank, step) == (int(sys.argv[1]), 25) and next(calls):
        threading.Event().wait()


part.register_forward_pre_hook(hang)
schedule = ScheduleGPipe(PipelineStage(part, rank, stages, torch.device("cpu")), 4, loss_fn=nn.MSELoss())
optimizer = torch.optim.SGD(part.parameters(), lr=0.01)
while step < 30:
    step += 1
    batch = torch.randn(8, 4)
    schedule.step(*[batch][: rank == 0], target=batch if rank == stages - 1 else None)
    optimizer.step()
    optimizer.zero_grad()
