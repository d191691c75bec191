"""Trains with one rank's GPU slower than the other's: `slow.py STRATEGY SLOWDOWN STEPS`. A step's work takes 60 ms."""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from tests.null_gpu import controls

LAYERS = 3
strategy, slowdown, steps = sys.argv[1], float(sys.argv[2]), int(sys.argv[3])
device = torch.device("cuda", dist.get_node_local_rank())
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
pass_s = 0.06 / (2 * LAYERS) * (slowdown if dist.get_rank() == 1 else 1.0)


class Work(torch.autograd.Function):
    @staticmethod
    def forward(_context, values):
        controls.busy(pass_s)
        return values.clone()

    @staticmethod
    def backward(_context, gradient):
        controls.busy(pass_s)
        return gradient


class Layer(torch.nn.Linear):
    def forward(self, values):
        return Work.apply(super().forward(values))


model = torch.nn.Sequential(*(Layer(8, 8) for _ in range(LAYERS))).to(device)
if strategy == "fsdp":
    from torch.distributed.fsdp import fully_shard

    for part in (*model, model):
        fully_shard(part)
elif strategy == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.0002)
optimizer = torch.optim.SGD(model.parameters())
inputs = torch.ones(2, 8).to(device)
SYNCS = ("cudaDeviceSynchronize", "cudaEventSynchronize", "cudaStreamSynchronize")
for step in range(1, steps + 1):
    if step == 5:
        before = sum(map(controls.calls, SYNCS))
    loss = model(inputs).sum()
    loss.backward()
    if strategy == "manual":
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)
    optimizer.step()
    optimizer.zero_grad()
    loss.item()
seen = {"syncs": sum(map(controls.calls, SYNCS)) - before, "contexts": controls.contexts()}
Path(f"seen-{dist.get_rank()}.json").write_text(json.dumps(seen))
dist.destroy_process_group()
