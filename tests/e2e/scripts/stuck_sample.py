"""A Session whose loader worker deadlocks on sample 137, in every attempt."""

import threading
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from zrun.worker import Session


class Clips(Dataset):
    def __len__(self):
        return 240

    def __getitem__(self, index):
        if index == 137:
            threading.Event().wait()
        return torch.full((8,), index / 240)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = DataLoader(Clips(), batch_size=4, sampler=DistributedSampler(Clips(), shuffle=False), num_workers=2)
    run = Session(model=model, optimizer=optimizer, data=loader)
    for _ in run.epochs(1):
        for batch in run.batches():
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.2)
