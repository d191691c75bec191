"""A Session that is hard on zrun's own use of the GPU. It is killed once, and prints what it observes as JSON.

It never calls `set_device`, forks loader workers after checkpoints have pinned memory, and replays its step from a
graph that it captured before the Session. Memory is pinned in small pieces, so that the weights span several.
"""

import json
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from tests.null_gpu import controls
from tests.null_gpu.scripts.weights import advance, expected
from torch.utils.data import DataLoader, Dataset

from zrun.watch.objects import host_memory
from zrun.worker import Session

STEPS, KILLED_AT = 30, 25
WEIGHT_MIB = 24
host_memory.PIECE_BYTES = 4 << 20


def inherited_mib():
    """How much of the parent's pinned memory this process has pages of, private or shared with the parent."""
    total, counted = 0, False
    for line in Path("/proc/self/smaps").read_text().splitlines():
        name, *values = line.split()
        if not name.endswith(":"):
            start, end = (int(address, 16) for address in name.split("-"))
            counted = values[0].endswith("p") and any(start <= address < end for address in pinned)
        elif name == "Rss:" and counted:
            total += int(values[0])
    return total >> 10


class Probe(Dataset):
    def __len__(self):
        return 4  # a new worker is forked for step KILLED_AT

    def __getitem__(self, _):
        return inherited_mib(), len(pinned)


def remember_pinned(buffer, pin_piece=host_memory.HostBuffer.pin_piece):
    pinned.add(buffer.data.data_ptr())
    return pin_piece(buffer)


pinned = set()
host_memory.HostBuffer.pin_piece = remember_pinned
rank = int(os.environ["RANK"])
device = torch.device("cuda", rank)
dist.init_process_group("nccl")
model = torch.nn.Linear(8, 8).to(device)
ramp = torch.arange(WEIGHT_MIB << 18, dtype=torch.int32).view(1024, -1)
first_attempt = os.environ["ZRUN_ATTEMPT"] == "1"
model.register_buffer("large", (ramp if first_attempt else torch.zeros_like(ramp)).to(device))
model.register_buffer("value", torch.zeros(1).to(device))
optimizer = torch.optim.AdamW(model.parameters(), capturable=True)
batch, new_value = torch.zeros(4, 8).to(device), torch.zeros(1).to(device)


def train_step():
    model(batch).sum().backward()
    optimizer.step()
    optimizer.state[model.bias]["step"].copy_(new_value[0])  # the graph holds the address of the optimizer's state
    model.value.copy_(new_value)


with torch.cuda.device(device):
    train_step()
    optimizer.zero_grad()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=torch.cuda.Stream()):
        train_step()

seen = {}
with Session(
    model=model, optimizer=optimizer, data=DataLoader(Probe(), num_workers=1, multiprocessing_context="fork")
) as run:
    for inherited, buffers in run.steps(total=STEPS):
        seen.setdefault("first step", run.step)
        if first_attempt and run.step == KILLED_AT:
            print(json.dumps({"inherited MiB": int(inherited), "pinned buffers": int(buffers)}))
            print(json.dumps({"contexts": controls.contexts()}))
            dist.barrier(device_ids=[rank])
            torch.cuda.synchronize(device)
            os.kill(os.getpid(), signal.SIGKILL)
        new_value.copy_(advance(model.value.cpu(), run.step))
        model(batch)
        with torch.cuda.device(device):
            graph.replay()
            controls.busy(0.05)  # the host ends the step first, so zrun records an event
        dist.all_reduce(batch)
        run.report(loss=model.value)
seen["contexts"] = controls.contexts()
seen["right"] = [
    model.value.item() == optimizer.state[model.bias]["step"].item() == expected(STEPS),
    torch.equal(model.large.cpu(), ramp),
]
print(json.dumps(seen))
dist.destroy_process_group()
