"""A plain loop whose two loader workers draw random numbers. Under zrun, its first attempt is killed inside an epoch."""

import hashlib
import os
import random
import signal

import torch
import torch.distributed as dist


class Noisy(torch.utils.data.Dataset):
    def __init__(self):
        self.own = random.Random(1)

    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.full((4,), index / 64) + torch.rand(4) + self.own.random()


if __name__ == "__main__":
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    # Persistent workers carry their generators from one epoch to the next, so reading an epoch again cannot restore them.
    loader = torch.utils.data.DataLoader(Noisy(), batch_size=4, shuffle=True, num_workers=2, persistent_workers=True)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.Adam(model.parameters())
    for epoch in range(3):
        for index, rows in enumerate(loader):
            model(rows).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if (epoch, index) == (1, 12) and os.environ.get("ZRUN_ATTEMPT") == "1":
                os.kill(os.getpid(), signal.SIGKILL)
    print("RESULT", torch.__version__, hashlib.sha256(repr(model.module.weight.tolist()).encode()).hexdigest())
    dist.destroy_process_group()
