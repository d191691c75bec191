"""The training that step_overhead.py measures: `step_overhead_job.py KIND SPIN_MS STEPS WORKERS RESULT`.

KIND is `loop`, `trainer` or `session`. A step is a spin of fixed length, and then a real forward, backward and update.
"""

import json
import os
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

KIND = sys.argv[1]
SPIN_S = float(sys.argv[2]) / 1e3
STEPS = int(sys.argv[3])
WORKERS = int(sys.argv[4])
RESULT = Path(sys.argv[5])
BATCH = 16
ROWS = 4096
WARM_UP_STEPS = 20

spins = []
"""For each step: the time at which its spin began, and the thread's CPU time at its beginning and its end."""


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1))

    def forward(self, x, y):
        spin()
        return {"loss": torch.nn.functional.mse_loss(self.layers(x), y)}


def spin():
    began = time.perf_counter()
    cpu_before = time.thread_time()
    while time.perf_counter() < began + SPIN_S:
        pass
    spins.append((began, cpu_before, time.thread_time()))


def distribute():
    torch.distributed.init_process_group("gloo")
    model = DistributedDataParallel(Model())
    return model, torch.optim.AdamW(model.parameters(), lr=1e-3)


def update(optimizer, loss):
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss.item()


def loop(data):
    model, optimizer = distribute()
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data), num_workers=WORKERS)
    while len(spins) < STEPS:
        for x, y in loader:
            update(optimizer, model(x, y)["loss"])
            if len(spins) == STEPS:
                break


def session(data):
    from zrun.worker import Loader, Session

    model, optimizer = distribute()
    loader = Loader(data, global_batch=BATCH * torch.distributed.get_world_size(), num_workers=WORKERS)
    with Session(model=model, optimizer=optimizer, data=loader) as run:
        for x, y in run.steps(total=STEPS):
            run.report(loss=update(optimizer, model(x, y)["loss"] * run.weight))


def trainer(data):
    from transformers import Trainer, TrainingArguments

    with tempfile.TemporaryDirectory() as output:
        arguments = TrainingArguments(
            output,
            max_steps=STEPS,
            per_device_train_batch_size=BATCH,
            dataloader_num_workers=WORKERS,
            use_cpu=True,
            ddp_backend="gloo",
            save_strategy="no",
            disable_tqdm=True,
        )
        Trainer(Model(), arguments, train_dataset=[{"x": x, "y": y} for x, y in data]).train()


def main():
    torch.set_num_threads(1)
    torch.manual_seed(0)
    train = {"loop": loop, "session": session, "trainer": trainer}[KIND]
    train(TensorDataset(torch.rand(ROWS, 32), torch.rand(ROWS, 1)))
    if os.environ["RANK"] == "0":
        steps = list(pairwise(spins[WARM_UP_STEPS:]))
        wall = [later[0] - earlier[0] for earlier, later in steps]
        cpu = [later[1] - earlier[2] for earlier, later in steps]
        RESULT.write_text(json.dumps({"wall": wall, "cpu": cpu}))
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
