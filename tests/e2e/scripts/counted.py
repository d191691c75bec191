"""`counted.py KIND`: trains as a `loop`, `session` or `trainer`, and writes zrun's calls in each step to calls.json.

Those of the collective recorder are left out, because they grow with the number of collectives.
"""

import json
import os
import sys
from itertools import pairwise
from pathlib import Path

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import zrun

WARM_UP = 200
STEPS = 260
BATCH = 4
LAYERS = 30
OWN_FOLDERS = tuple(f"{folder}/" for folder in zrun.__path__)
DATA = [{"x": torch.rand(4), "y": torch.rand(4)} for _ in range(2 * BATCH * STEPS)]


class Counter:
    def __init__(self):
        self.steps = 0
        self.calls = 0
        self.totals = []
        self.recorder = None

    def profile(self, frame, event, _argument):
        file = frame.f_code.co_filename
        if event == "return" and frame is self.recorder:
            self.recorder = None
        elif event == "call" and self.recorder is None:
            if file.endswith("python_recorder.py"):
                self.recorder = frame
            elif file.startswith(OWN_FOLDERS):
                self.calls += 1

    def step(self):
        self.steps += 1
        if self.steps >= WARM_UP:
            self.totals.append(self.calls)
            sys.setprofile(self.profile if self.steps < STEPS else None)


counter = Counter()


class Model(torch.nn.Module):
    """It has many layers, so that a hook on each of them shows."""

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 4), *(torch.nn.Identity() for _ in range(LAYERS)))

    def forward(self, x, y):
        counter.step()
        return {"loss": torch.nn.functional.mse_loss(self.layers(x), y)}


def distribute():
    torch.distributed.init_process_group("gloo")
    model = DistributedDataParallel(Model())
    return model, torch.optim.AdamW(model.parameters())


def update(model, optimizer, batch):
    loss = model(**batch)["loss"]
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss.item()


def loop():
    model, optimizer = distribute()
    for batch in DataLoader(DATA, BATCH, sampler=DistributedSampler(DATA)):
        update(model, optimizer, batch)


def session():
    from zrun.worker import Loader, Session

    model, optimizer = distribute()
    with Session(model=model, optimizer=optimizer, data=Loader(DATA, global_batch=2 * BATCH)) as run:
        for batch in run.steps(total=STEPS):
            run.report(loss=update(model, optimizer, batch))


def trainer():
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "output",
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        use_cpu=True,
        ddp_backend="gloo",
        save_strategy="no",
        disable_tqdm=True,
    )
    Trainer(Model(), arguments, train_dataset=DATA).train()


{"loop": loop, "session": session, "trainer": trainer}[sys.argv[1]]()
if os.environ["RANK"] == "0":
    Path("calls.json").write_text(json.dumps([later - earlier for earlier, later in pairwise(counter.totals)]))
torch.distributed.barrier()
torch.distributed.destroy_process_group()
