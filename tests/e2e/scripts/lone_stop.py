"""Rank 0 alone leaves the loop after step 20. `healthy` only resembles that.

Usage: lone_stop.py trainer|lightning|healthy
"""

import os
import sys
import threading
import time

import torch
import torch.distributed as dist

LAST_STEP = 20
PAUSE_S = 14
"""Longer than zrun takes for a proof."""
IS_FIRST = os.environ["RANK"] == "0"


def trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, features):
            return {"loss": super().forward(features).square().mean()}

    class Stop(TrainerCallback):
        def on_step_end(self, _args, state, control, **_):
            control.should_training_stop |= IS_FIRST and state.global_step == LAST_STEP

    arguments = TrainingArguments("out", use_cpu=not torch.cuda.is_available(), max_steps=40, save_steps=LAST_STEP)
    rows = [{"features": torch.ones(8)}] * 800
    Trainer(Model(8, 1), arguments, train_dataset=rows, callbacks=[Stop()]).train()


def lightning():
    from lightning import LightningModule, Trainer

    class Model(LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(8, 1)

        def training_step(self, batch):
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

        def on_train_epoch_end(self):
            self.trainer.should_stop = IS_FIRST and self.global_step == LAST_STEP

    loader = torch.utils.data.DataLoader(torch.ones(LAST_STEP, 8))
    Trainer(devices=2, strategy="ddp", max_epochs=4, enable_progress_bar=False).fit(Model(), loader)


def healthy():
    """Rank 0 waits in zrun, while rank 1 pauses with a collective pending: a thread's, and then an asynchronous one."""
    from zrun.worker import Session

    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
    optimizer = torch.optim.Adam(model.parameters())
    group = dist.new_group()
    background = threading.Timer(PAUSE_S if IS_FIRST else 0, dist.all_reduce, [torch.ones(1)], {"group": group})

    with Session(model, optimizer) as run:
        for step in run.steps(40):
            model(torch.ones(8)).sum().backward()
            optimizer.step()
            if step == 10:
                background.start()
            if step == 11:
                background.join()
            if step == 20 + IS_FIRST:
                work = dist.all_reduce(torch.ones(1), group=group, async_op=True)
            if step in {10, 20}:
                run.save()
                time.sleep(0 if IS_FIRST else PAUSE_S)
        work.wait()


globals()[sys.argv[1]]()
