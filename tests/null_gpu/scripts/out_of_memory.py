"""A plain loop that fills a GPU of 16 GiB in the way that its argument names."""

import sys
import time

import torch

GIB = 1 << 30
kind = sys.argv[1]


def allocate(gibibytes):
    return torch.empty(int(gibibytes * GIB), dtype=torch.uint8, device="cuda")


model = torch.nn.Linear(8, 8).cuda()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
kept = []
usual = 9 if kind == "fragmentation" else 4  # the failing request must be no larger than an ordinary step
for step in range(1, 101):
    activations = [allocate(1) for _ in range(20 if (kind, step) == ("batch", 20) else usual)]
    model(torch.ones(4, 8).cuda()).sum().backward()
    del activations
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.02)
    if kind == "growth":
        kept.append(allocate(0.25))
    if (kind, step) == ("fragmentation", 20):
        torch.cuda.empty_cache()
        allocate(12)
        kept = [allocate(5), allocate(0.1)][1:]  # the small one splits the cached block
        allocate(8)
    if (kind, step) == ("evaluation", 20):
        model.eval()
        kept = [allocate(1) for _ in range(20)]
