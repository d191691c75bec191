"""`task.py URL`: a plain loop for srun with one task per rank."""

import probe

# isort: split
import os
import sys

import torch

DIFFERENT_IN_ANY_TWO_JOBS = ("JOB_ID", "JOBID", "TASK_PID", "SRUN_COMM_PORT", "STEP_LAUNCHER_PORT")

rank = int(os.environ["SLURM_PROCID"])
size = int(os.environ["SLURM_NTASKS"])
if rank == 0:
    print("connecting", flush=True)
torch.distributed.init_process_group("gloo", sys.argv[1], rank=rank, world_size=size)
for name in DIFFERENT_IN_ANY_TWO_JOBS:
    del os.environ[f"SLURM_{name}"]
probe.record(f"task-{rank}")

torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters())
for batch in torch.randn(16, 4, 4)[rank::size]:
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
if rank == 0:
    torch.save(model.state_dict(), "model.pt")
torch.distributed.barrier()
torch.distributed.destroy_process_group()
