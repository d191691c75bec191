"""A DDP loop with loader workers, and the mistake that its first argument names."""

import argparse
import math
import sys

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("mistake", choices=["lone-barrier", "exit", "uneven"])
parser.add_argument("--resume")
mistake = parser.parse_args().mistake

dist.init_process_group("gloo")
rank = dist.get_rank()
data = torch.randn(24 + 4 * rank * (mistake == "uneven"), 4, 8)
if mistake == "exit" and rank == 1:
    data[20] = math.nan
model = torch.nn.parallel.DistributedDataParallel(torch.nn.TransformerEncoderLayer(8, 2, 16))
optimizer = torch.optim.AdamW(model.parameters())

for step, batch in enumerate(DataLoader(data, 2, num_workers=1, multiprocessing_context="fork"), 1):
    loss = (model(batch) - batch).square().mean()
    if not math.isfinite(loss.item()):
        sys.exit(1)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if mistake == "lone-barrier" and step == 8 and rank == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "step-8.pt")
        dist.barrier()
dist.barrier()
