"""An unedited training with random augmentation in loader workers. `trainer|lightning [persistent] [OPTION]`.

The options are for Lightning: `spawn`, `reload` for new loaders in each epoch, and `seldom` for a late first validation.
An epoch has 8 steps, and ends with an evaluation that is augmented too. Each rank traces its batches and losses.
FAULTS, such as `kill:15,term:23`, names the steps in which the last rank ends itself, once.
"""

import json
import os
import random
import signal
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, get_worker_info

RANK = int(os.environ["RANK"])
WORLD = int(os.environ["WORLD_SIZE"])
PERSISTENT = "persistent" in sys.argv
CONTEXT = "spawn" if "spawn" in sys.argv else "fork"
"""Lightning's start method. Trainer has the default one."""
WORKERS = 1 if CONTEXT == "spawn" else 2
EPOCHS = 4


class Images(Dataset):
    def __init__(self, batches):
        self.length = 2 * batches * WORLD
        self.transforms = [random.Random(RANK)]
        self.generator = None

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        if self.generator is None:
            self.generator = np.random.default_rng(get_worker_info().seed)
        drawn = [torch.rand(()).item(), random.random(), np.random.rand()]  # noqa: NPY002
        drawn += [self.generator.random(), self.transforms[0].random()]
        return {"x": torch.tensor([index / self.length, *drawn], dtype=torch.float32)}


class Subclass(DataLoader):
    """Like the loaders of many libraries."""


def network():
    return nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.3), nn.Linear(8, 1))


def loss_of(layers, x, place):
    loss = layers(x).square().mean()
    with Path(f"trace.{RANK}").open("a") as file:
        file.write(json.dumps([place, [x.tolist(), loss.item()]]) + "\n")
    return loss


def fault(step):
    for kind, at in (one.split(":") for one in os.environ.get("FAULTS", "").split(",") if one):
        marker = Path(f"fault.{kind}.{at}")
        if int(at) == step and RANK == WORLD - 1 and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL if kind == "kill" else signal.SIGTERM)
            wait_for_request()


def wait_for_request():
    """The steps are so fast that training would be over before the stop is agreed."""
    rank = sys.modules["zrun.watch.rank.context"].current_rank()
    while rank.stop_request() is None:
        time.sleep(0.01)


def with_trainer():
    import transformers

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = network()

        def forward(self, x, return_loss=True):
            step = trainer.state.global_step
            if self.training:
                fault(step + 1)
            return {"loss": loss_of(self.layers, x, f"{self.training} {step}")}

    transformers.set_seed(1)
    arguments = transformers.TrainingArguments(
        "out",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=2,
        per_device_eval_batch_size=2,
        gradient_accumulation_steps=2,
        dataloader_num_workers=WORKERS,
        dataloader_persistent_workers=PERSISTENT,
        eval_strategy="epoch",
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    trainer = transformers.Trainer(Model(), arguments, train_dataset=Images(16), eval_dataset=Images(3))
    trainer.train()


def with_lightning():
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = network()

        def training_step(self, batch):
            fault(self.global_step + 1)
            return loss_of(self.layers, batch["x"], f"step {self.global_step}")

        def validation_step(self, batch, number):
            loss_of(self.layers, batch["x"], f"validation {self.global_step} {number}")

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

        def train_dataloader(self):
            return Subclass(Images(10), 2, shuffle=True, **options)

        def val_dataloader(self):
            return DataLoader(Images(6), 2, **options)

    lightning.seed_everything(1, workers=True, verbose=False)
    trainer = lightning.Trainer(
        max_epochs=EPOCHS,
        limit_train_batches=8,
        limit_val_batches=3,
        reload_dataloaders_every_n_epochs=int("reload" in sys.argv),
        check_val_every_n_epoch=2 if "seldom" in sys.argv else 1,
        num_sanity_val_steps=0 if "seldom" in sys.argv else 2,
        accelerator="cpu",
        devices=WORLD,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    options = {"num_workers": WORKERS, "persistent_workers": PERSISTENT, "multiprocessing_context": CONTEXT}
    trainer.fit(Model())


if __name__ == "__main__":
    {"trainer": with_trainer, "lightning": with_lightning}[sys.argv[1]]()
