"""A script that starts two process groups, which train and save at the same time. It then meets a bug."""

import multiprocessing
from pathlib import Path

import torch
import torch.distributed as dist

context = multiprocessing.get_context("fork")
end_of_step = context.Barrier(4)


def train(group, rank):
    dist.init_process_group("gloo", init_method=Path(f"group-{group}").absolute().as_uri(), rank=rank, world_size=2)
    for step in range(1, 5):
        model(torch.ones(4)).sum().backward()
        dist.all_reduce(model.weight.grad)
        optimizer.step()
        optimizer.zero_grad()
        if step == 2 and rank == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, f"last-{group}.pt")
        end_of_step.wait()
    dist.destroy_process_group()


model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
processes = [context.Process(target=train, args=divmod(number, 2)) for number in range(4)]
for process in processes:
    process.start()
for process in processes:
    process.join()
raise ValueError("a bug")
