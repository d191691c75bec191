"""Trains on a stream that never repeats: resampled.py LOOP [declared]. The last rank is killed twice.

Each rank prints its steps, and how far the stream has been read.
"""

import os
import random
import sys
from itertools import count
from pathlib import Path

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, IterableDataset

RANK = int(os.environ["RANK"])
WORLD = int(os.environ["WORLD_SIZE"])
STEPS = 120
KILLS = (103, 113)


class Resampled(IterableDataset):
    """A sample's `row` is its position in its worker's pass, blurred so that it does not identify the sample."""

    zrun_has_position = False if "declared" in sys.argv else None

    def __init__(self, rows=None, offset=0):
        self.rows = rows
        self.offset = offset

    def __iter__(self):
        for row in count(self.offset) if self.rows is None else range(self.rows):
            yield {"row": torch.tensor([row + random.SystemRandom().random() / 2])}


def make_loader(rows=None, offset=0):
    return DataLoader(Resampled(rows, offset), 2, num_workers=2)


def loss_of(layer, step, row):
    print(f"step {step} row {int(row[0])}", flush=True)
    attempt = int(os.environ["ZRUN_ATTEMPT"])
    if RANK == WORLD - 1 and step in KILLS[attempt - 1 :]:
        os.kill(os.getpid(), 9)
    return layer(row / 1000).square().mean()


def with_transformers():
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, row):
            return {"loss": loss_of(super().forward, trainer.state.global_step + 1, row)}

    arguments = TrainingArguments(
        "out",
        max_steps=STEPS,
        save_steps=10,
        per_device_train_batch_size=2,
        dataloader_num_workers=2,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(Model(1, 1), arguments, train_dataset=Resampled())
    trainer.train()


def with_lightning(rows=None, save_steps=None, has_offset=False, resumes=False, **limit):
    import lightning

    checkpoint = max(Path().glob("checkpoints/*.ckpt"), key=os.path.getmtime, default=None) if resumes else None
    saved_step = torch.load(checkpoint)["global_step"] if checkpoint else 0

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            return loss_of(self.layer, self.global_step + 1, batch["row"])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

        def train_dataloader(self):
            return make_loader(rows, offset=self.global_step if has_offset else saved_step)

    saves = lightning.pytorch.callbacks.ModelCheckpoint(every_n_train_steps=save_steps)
    trainer = lightning.Trainer(
        accelerator="cpu", devices=WORLD, logger=False, enable_progress_bar=False, callbacks=[saves], **limit
    )
    trainer.fit(Model(), ckpt_path=checkpoint)


def make_model():
    torch.distributed.init_process_group("gloo")
    model = DistributedDataParallel(torch.nn.Linear(1, 1))
    return model, torch.optim.AdamW(model.parameters())


def with_session():
    from zrun.worker import Session

    model, optimizer = make_model()
    with Session(model=model, optimizer=optimizer, data=make_loader()) as run:
        for batch in run.steps(STEPS):
            loss_of(model, run.step, batch["row"]).backward()
            optimizer.step()
            optimizer.zero_grad()


def with_plain_loop():
    model, optimizer = make_model()
    loader = make_loader()
    for step, batch in enumerate(loader, 1):
        loss_of(model, step, batch["row"]).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == STEPS:
            break


if __name__ == "__main__":
    torch.manual_seed(0)
    match sys.argv[1]:
        case "transformers":
            with_transformers()
        case "lightning":
            with_lightning(max_steps=STEPS)
        case "lightning-checkpoint":
            with_lightning(max_steps=STEPS, save_steps=10)
        case "lightning-own-offset":
            with_lightning(max_steps=STEPS, save_steps=10, has_offset=True)
        case "lightning-own-resume":
            with_lightning(max_steps=STEPS, save_steps=20, resumes=True)
        case "lightning-epoch":
            with_lightning(rows=STEPS, max_epochs=1)
        case "session":
            with_session()
        case "plain":
            with_plain_loop()
