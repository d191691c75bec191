"""The job of slowness.py: `slowness_job.py LOOP FAULT SECONDS`. Sleeps set its pace, and it times them itself.

Each rank writes `clock-RANK.json`: the shares of its time from the end of the first step to the end of the last.
"""

import json
import os
import random
import sys
import time
from collections import Counter
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset

LOOP, FAULT, SECONDS = sys.argv[1], sys.argv[2], float(sys.argv[3])
RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
STEP_S = 0.05
EXTRA_S = 0.15
EPOCH = 40
"""Steps. Each epoch ends with an evaluation."""
HEALTHY = FAULT == "healthy"
ONSET = 300 if FAULT.startswith("slowdown") else 0
STEPS = ONSET + round(SECONDS / (STEP_S * 1.6 if HEALTHY else STEP_S + EXTRA_S))
EPOCHS = -(-STEPS // EPOCH)
lengths = random.Random(0)


class Clock:
    def __init__(self):
        self.step = 0
        self.spent = Counter()
        self.began = 0.0

    def sleep(self, part, seconds):
        began = time.monotonic()
        time.sleep(seconds)
        self.spent[part] += time.monotonic() - began

    def step_done(self):
        self.step += 1
        if self.step == 1:
            self.began = time.monotonic()
            self.spent.clear()
        self.write()

    def write(self):
        self.shares = {part: seconds / (time.monotonic() - self.began) for part, seconds in self.spent.items()}


clock = Clock()


def extra_s(part):
    """The seeded delay of this step."""
    faulty = {
        f"slowdown-{part}": clock.step + 1 >= ONSET,
        f"slow-rank-{part}": RANK == 1,
        "slow-loader": part == "data",
    }
    return EXTRA_S if faulty.get(FAULT) else 0.0


class Samples(Dataset):
    def __len__(self):
        return EPOCH * WORLD

    def __getitem__(self, index):
        cache_is_cold = HEALTHY and clock.step < EPOCH
        clock.sleep("data", extra_s("data") + STEP_S * cache_is_cold)
        return {"features": torch.full((4,), index / EPOCH)}


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(4, 1)

    def forward(self, features):
        if self.training:
            warm_up = 3 if clock.step < 10 else 1
            length = lengths.uniform(0.4, 1.6) if HEALTHY else 1
            clock.sleep("rest", STEP_S * warm_up * length + extra_s("rest"))
        else:
            clock.sleep("eval", 0.5)
            clock.write()
        return {"loss": self.linear(features).square().mean()}


class SlowToSave:
    def __reduce__(self):
        clock.sleep("save", 0.3)
        return dict, ()


def start_slowly(_worker):
    time.sleep(EPOCH * EXTRA_S)


def timed(loader):
    """Time the reads from outside, because workers do the sleeping."""
    began = time.monotonic()
    for batch in loader:
        clock.spent["data"] += time.monotonic() - began
        yield batch
        began = time.monotonic()
    clock.spent["data"] += time.monotonic() - began


def train_by_hand():
    dist.init_process_group("gloo")
    model = Model()
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    slow_workers = {"num_workers": 1, "worker_init_fn": start_slowly, "multiprocessing_context": "fork"}
    options = slow_workers if FAULT == "slow-workers" else {}
    loader = DataLoader(Samples(), sampler=torch.utils.data.DistributedSampler(Samples()), **options)

    def train_epoch(batches):
        model.train()
        for batch in batches:
            loss = parallel(**batch)["loss"]
            began = time.monotonic()
            loss.backward()  # it takes no time, apart from the wait
            dist.all_reduce(loss.detach())
            clock.spent["ranks"] += time.monotonic() - began
            optimizer.step()
            clock.step_done()
        model.eval()
        model(torch.ones(1, 4))

    if LOOP == "session":
        from zrun.worker import Session

        with Session(model=parallel, optimizer=optimizer, data=loader) as run:
            for _ in run.epochs(EPOCHS):
                train_epoch(run.batches())
    else:
        for _ in range(EPOCHS):
            train_epoch(timed(loader) if options else loader)
            torch.save([model.state_dict(), SlowToSave()], f"model-{RANK}.pt")
            clock.write()
    dist.destroy_process_group()


def train_with_trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Count(TrainerCallback):
        def on_step_end(self, *_, **__):
            clock.step_done()

    arguments = TrainingArguments(
        "output",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=1,
        eval_strategy="epoch",
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
    )
    held_out = [{"features": torch.ones(4)}] * WORLD
    Trainer(Model(), arguments, train_dataset=Samples(), eval_dataset=held_out, callbacks=[Count()]).train()


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def on_train_batch_end(self, *_):
            clock.step_done()

        def validation_step(self, batch):
            self.model(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False, "num_sanity_val_steps": 0}
    trainer = lightning.Trainer(max_epochs=EPOCHS, accelerator="cpu", strategy="ddp", devices=WORLD, **quiet)
    trainer.fit(Module(), DataLoader(Samples()), DataLoader([{"features": torch.ones(4)}] * WORLD))


{"trainer": train_with_trainer, "lightning": train_with_lightning}.get(LOOP, train_by_hand)()
Path(f"clock-{RANK}.json").write_text(json.dumps({"shares": clock.shares, "onset": ONSET}))
