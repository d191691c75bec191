"""Reads a batch while the GPU works off the previous step: `reads.py READ_S KERNEL_S`.

Each step waits for the device before it queues its own kernel, so the GPU idles for READ_S - KERNEL_S, if at all.
"""

import json
import sys
import time
from itertools import pairwise
from pathlib import Path

import torch
from tests.null_gpu import controls
from torch.utils.data import DataLoader, Dataset

read_s, kernel_s = map(float, sys.argv[1:])
SYNCS = ("cudaDeviceSynchronize", "cudaEventSynchronize", "cudaStreamSynchronize")
STEPS = 40


class Samples(Dataset):
    def __len__(self):
        return STEPS

    def __getitem__(self, _index):
        time.sleep(read_s)
        return torch.ones(8)


model = torch.nn.Linear(8, 1, device="cuda:1")  # not the current device
optimizer = torch.optim.SGD(model.parameters())
inputs = torch.ones(2, 8).to("cuda:1")
counts = [sum(map(controls.calls, SYNCS))]
for _ in DataLoader(Samples()):
    with torch.cuda.device(1):
        torch.cuda.synchronize()
        model(inputs).sum().backward()
        optimizer.step()
        controls.busy(kernel_s)
    counts.append(sum(map(controls.calls, SYNCS)))
counts[-1] = sum(map(controls.calls, SYNCS))  # with the loader's end
extra_syncs = [after - before - 1 for before, after in pairwise(counts)]
seen = {"extra_syncs": extra_syncs, "contexts": controls.contexts()}
Path("seen.json").write_text(json.dumps(seen))
