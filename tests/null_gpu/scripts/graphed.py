"""An unedited script that replays its steps from a graph. In its first attempt, the last rank then loses its link."""

import os

import torch
import torch.distributed as dist
from tests.null_gpu import controls

WARM_UP, REPLAYS = 3, 20

rank = int(os.environ["RANK"])
device = torch.device("cuda", rank)
dist.init_process_group("nccl")
model = torch.nn.Linear(8, 8).to(device)
optimizer = torch.optim.AdamW(model.parameters(), capturable=True)
batch = torch.zeros(4, 8).to(device)


def train_step():
    model(batch).sum().backward()
    dist.all_reduce(model.weight.grad)
    optimizer.step()


with torch.cuda.device(device):  # torch's optimizer would create a context on the current device
    for _ in range(WARM_UP):
        optimizer.zero_grad()
        train_step()
    optimizer.zero_grad()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=torch.cuda.Stream()):
        train_step()
    for _ in range(REPLAYS):
        graph.replay()
    torch.cuda.synchronize()
dist.all_reduce(batch)
print(f"contexts of rank {rank}: {controls.contexts()}")
while os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    if rank == 1:
        controls.cut_link()
    dist.all_reduce(batch)
    batch.cpu()
dist.destroy_process_group()
