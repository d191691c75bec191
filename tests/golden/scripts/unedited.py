"""A tiny job that does not import zrun: `unedited.py trainer|lightning`.

It has every kind of state that zrun stores for a framework: a frozen layer, dropout, a shuffled loader with random
augmentation, logged losses, a counter on the trainer's state, and a callback that keeps a counter, a tensor and an
object. Under Lightning, the sampler has state too. The job is preempted inside its second epoch. At its end it writes
weights.json and history.json.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

BATCH = 4
STEPS_PER_EPOCH = 12
EPOCHS = 3
PREEMPTED_AT = 14


class Samples(Dataset):
    def __init__(self):
        self.inputs = torch.rand(BATCH * STEPS_PER_EPOCH, 4)
        self.labels = torch.rand(BATCH * STEPS_PER_EPOCH, 2)

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return {"inputs": self.inputs[index] + 0.1 * torch.randn(4), "labels": self.labels[index]}


class Reshuffled(Sampler):
    """Each epoch shuffles the order of the one before."""

    def __init__(self, length):
        self.order = list(range(length))

    def __len__(self):
        return len(self.order)

    def __iter__(self):
        self.order = [self.order[index] for index in torch.randperm(len(self.order))]
        return iter(self.order)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Linear(4, 6).requires_grad_(requires_grad=False)
        self.hidden = nn.Sequential(nn.Linear(6, 6), nn.Dropout(0.2), nn.Tanh())
        self.head = nn.Linear(6, 2)

    def forward(self, inputs, labels):
        return {"loss": nn.functional.mse_loss(self.head(self.hidden(self.frozen(inputs))), labels)}


class Meter:
    def __init__(self):
        self.total = 0.0
        self.recent = []

    def add(self, value):
        self.total += value
        self.recent = [*self.recent[-29:], value]


class Watcher:
    """The part of the callback that both frameworks share."""

    def __init__(self):
        self.steps = 0
        self.average = torch.zeros(2)
        self.meter = Meter()

    def watch(self, model, step, state):
        bias = model.head.bias.detach()
        self.steps += 1
        state.samples = getattr(state, "samples", 0) + BATCH
        self.average = 0.9 * self.average + 0.1 * bias
        self.meter.add(bias.sum().item())
        if os.environ.get("PREEMPT") and step >= PREEMPTED_AT:
            if step == PREEMPTED_AT:
                os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.5)  # the epoch must still be running when the stop request arrives


def train_with_trainer(model, data):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Watching(Watcher, TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            self.watch(model, state.global_step, state)

    args = TrainingArguments(
        "out",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        learning_rate=0.05,
        logging_steps=5,
        use_cpu=True,
        report_to="none",
    )
    watcher = Watching()
    trainer = Trainer(model=model, args=args, train_dataset=data, callbacks=[watcher])
    trainer.train()
    return watcher, trainer.state, [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]


def train_with_lightning(model, data):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            loss = self.model(**batch)["loss"]
            self.log("loss", loss, on_step=False, on_epoch=True, batch_size=BATCH)
            return loss

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW([one for one in self.parameters() if one.requires_grad], lr=0.05)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    class Watching(Watcher, pl.Callback):
        def on_train_batch_end(self, trainer, *_):
            self.watch(model, trainer.global_step, trainer.state)

        def on_train_epoch_end(self, trainer, _):
            losses.append(trainer.callback_metrics["loss"].item())

    losses = []
    watcher = Watching()
    trainer = pl.Trainer(
        default_root_dir="out", max_epochs=EPOCHS, accelerator="cpu", logger=False, callbacks=[watcher]
    )
    trainer.fit(Module(), DataLoader(data, batch_size=BATCH, sampler=Reshuffled(len(data)), num_workers=2))
    return (
        watcher,
        trainer.state,
        losses[-2:],
    )  # of the interrupted epoch and the last; a resumed script sees no earlier one


def main(framework):
    torch.manual_seed(0)
    model = Model()
    train = train_with_trainer if framework == "trainer" else train_with_lightning
    watcher, state, losses = train(model, Samples())
    weights = torch.cat([one.flatten() for one in model.parameters()])
    history = {
        "losses": losses,
        "tensor": watcher.average.tolist(),
        "counter": watcher.steps,
        "state": state.samples,
        "object": [watcher.meter.total, *watcher.meter.recent],
    }
    Path("weights.json").write_text(json.dumps(weights.tolist()))
    Path("history.json").write_text(json.dumps(history))


if __name__ == "__main__":
    main(sys.argv[1])
