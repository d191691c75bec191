"""Stands still for its own saves about half of the time: slow_saves.py LOOP. Only rank 0 writes."""

import os
import sys
import time

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

STEPS = 200
SAVE_STEPS = 20
STEP_S = 0.1
SAVE_S = 2.0


class SlowToWrite:
    def __reduce__(self):
        time.sleep(SAVE_S)
        return int, ()


def loss_of(layer, batch):
    time.sleep(STEP_S)
    return layer(batch).square().mean()


def with_lightning(loader):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            return loss_of(self.layer, batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

        def on_save_checkpoint(self, checkpoint):
            checkpoint["ballast"] = SlowToWrite()

    saves = ModelCheckpoint("out", every_n_train_steps=SAVE_STEPS)
    trainer = lightning.Trainer(
        max_steps=STEPS, accelerator="cpu", devices=2, callbacks=[saves], logger=False, enable_progress_bar=False
    )
    trainer.fit(Model(), loader)


def train(model, optimizer, batches):
    for step, batch in enumerate(batches, 1):
        loss_of(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % SAVE_STEPS == 0 and os.environ["RANK"] == "0":
            torch.save([model.state_dict(), optimizer.state_dict(), SlowToWrite()], "last.pt")


def with_own_loop(loader):
    torch.distributed.init_process_group("gloo")
    model = DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    if sys.argv[1] == "plain":
        train(model, optimizer, loader)
        return

    from zrun.worker import Session

    with Session(model=model, optimizer=optimizer, data=loader) as run:
        train(model, optimizer, run.steps(STEPS))


run_loop = with_lightning if sys.argv[1] == "lightning" else with_own_loop
run_loop(DataLoader(torch.rand(STEPS, 1), num_workers=1, multiprocessing_context="fork"))
