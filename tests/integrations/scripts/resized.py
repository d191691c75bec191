"""Trains two epochs under Trainer, Lightning or Session, and logs each batch's sample ids and learning rate.

`attempt.json` has the settings of the next attempt, and the number of steps after which it is killed.
"""

import json
import math
import os
import random
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, get_worker_info

sys.modules.setdefault("deepspeed", None)  # Accelerate would spend seconds on importing it
options = SimpleNamespace(**json.loads(Path("attempt.json").read_text()))
RANK = int(os.environ["RANK"])
WORLD = int(os.environ["WORLD_SIZE"])
TOTAL = 2 * math.ceil(options.samples / (WORLD * options.batch * options.accumulation))
MAX_STEPS = TOTAL if options.max_steps == "scaled" else options.max_steps
begun_steps = set()


def log(step, ids, optimizer):
    begun_steps.add(step)
    line = {"step": step, "ids": ids.tolist(), "rate": optimizer.param_groups[0]["lr"]}
    with Path(f"batches-{os.environ['ZRUN_ATTEMPT']}-{RANK}.jsonl").open("a") as file:
        print(json.dumps(line), file=file)

    if len(begun_steps) > options.steps:
        torch.distributed.barrier()
        if RANK == WORLD - 1:
            Path("paused").touch()
            while not Path("kill").exists():
                time.sleep(0.05)
            os.kill(os.getpid(), signal.SIGKILL)


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        worker = get_worker_info()
        return iter(self.rows[worker.id :: worker.num_workers] if worker else self.rows)


class ShuffledInPlace(torch.utils.data.Sampler):
    """Each epoch's order depends on those before it."""

    def __init__(self):
        self.order = list(range(options.samples))

    def __len__(self):
        return len(self.order)

    def __iter__(self):
        random.Random(0).shuffle(self.order)
        return iter(self.order)


class Model(torch.nn.Linear):
    def forward(self, ids):
        return {"loss": super().forward(ids[:, None] / options.samples).square().mean()}


def load_data():
    rows = [{"ids": index} for index in range(options.samples)]
    if options.data == "split":
        share = options.samples // WORLD
        return Stream(rows[RANK * share : (RANK + 1) * share])
    return Stream(rows) if options.data == "stream" else rows


def make_optimizer(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return optimizer, torch.optim.lr_scheduler.PolynomialLR(optimizer, TOTAL)


def with_trainer():
    from transformers import Trainer, TrainingArguments

    class LoggingTrainer(Trainer):
        def _get_train_sampler(self, *args):
            return ShuffledInPlace() if options.data == "sampler" else super()._get_train_sampler(*args)

        def training_step(self, model, inputs, *args):
            log(self.state.global_step + 1, inputs["ids"], self.optimizer)
            return super().training_step(model, inputs, *args)

    arguments = TrainingArguments(
        "output",
        num_train_epochs=2,
        max_steps=MAX_STEPS,
        learning_rate=0.01,
        warmup_steps=3,
        per_device_train_batch_size=options.batch,
        gradient_accumulation_steps=options.accumulation,
        dataloader_num_workers=options.workers,
        save_steps=options.save_steps,
        save_total_limit=1,
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
    )
    LoggingTrainer(Model(1, 4), arguments, train_dataset=load_data()).train()


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model(1, 4)

        def configure_optimizers(self):
            optimizer, scheduler = make_optimizer(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def training_step(self, batch):
            log(self.global_step + 1, batch["ids"], self.trainer.optimizers[0])
            return self.model(**batch)

    trainer = lightning.Trainer(
        max_epochs=2 if MAX_STEPS < 0 else -1,
        max_steps=MAX_STEPS,
        accumulate_grad_batches=options.accumulation,
        strategy="ddp",
        devices=WORLD,
        callbacks=[lightning.pytorch.callbacks.ModelCheckpoint("output", every_n_train_steps=options.save_steps)],
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(load_data(), options.batch, options.data == "list", num_workers=options.workers))


def with_session():
    from zrun.worker import Session

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(Model(1, 4))
    optimizer, scheduler = make_optimizer(model)
    data = load_data()
    sampler = DistributedSampler(data) if options.data == "list" else None
    loader = DataLoader(data, options.batch, sampler=sampler, num_workers=options.workers)

    def take_step(batch):
        log(run.step, batch["ids"], optimizer)
        model(**batch)["loss"].backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

    with Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader) as run:
        if MAX_STEPS > 0:
            for batch in run.steps(total=MAX_STEPS):
                take_step(batch)
        else:
            for epoch in run.epochs(2):
                sampler.set_epoch(epoch)
                for batch in run.batches():
                    take_step(batch)


if __name__ == "__main__":
    torch.manual_seed(0)
    {"trainer": with_trainer, "lightning": with_lightning, "session": with_session}[options.loop]()
