"""`KIND [SKIP...]`: the 25th batch makes the weights NaN. KIND is loader, dataloader or plain, which uses no zrun.

The plain loop leaves out the batches numbered SKIP. After step 1, the last rank alone reports the loss.
After the training, the script waits while the file `hold` exists.
"""

import hashlib
import itertools
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

TOTAL = 60
kind, skip = sys.argv[1], {int(word) for word in sys.argv[2:]}
torch.manual_seed(0)
inputs = torch.randn(4 * 26, 4)
inputs[4 * 24] = float("nan")
data = TensorDataset(inputs)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def train(x, poisoned):
    loss = model(x if poisoned else x.nan_to_num()).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss


if kind == "plain":
    batches = (x for number, (x,) in enumerate(itertools.cycle(DataLoader(data, 4)), 1) if number not in skip)
    for x in itertools.islice(batches, TOTAL):
        train(x, poisoned=False)
else:
    from zrun.worker import Loader, Session

    loader = Loader(data, global_batch=4, shuffle=False) if kind == "loader" else DataLoader(data, 4)
    with Session(model=model, optimizer=optimizer, data=loader) as run:
        for (x,) in run.steps(total=TOTAL):
            loss = train(x, poisoned="-s000025-" in run.batch_id)
            # A rank that has never reported a loss would have its backward passes watched, and might be named first.
            if run.step == 1 or dist.get_rank() == int(os.environ["WORLD_SIZE"]) - 1:
                run.report(loss=loss, spike=1000.0 * (run.step == 7))
            if run.step % 20 == 0:
                run.report(note="=1+1")
while Path("hold").exists():
    time.sleep(0.05)
print(f"weights sha256={hashlib.sha256(str(model.weight.tolist()).encode()).hexdigest()}")
