"""Trains 30 steps under Trainer or Lightning, saves the weights, and records in RECORD what zrun's folder has held.

`quota.py FRAMEWORK SAVE_EVERY`; 0 saves only the weights at the end. A checkpoint has 12 MiB. With APPEND=STEP:MIB, the
script writes so many MiB in that step with plain Python.
"""

import hashlib
import json
import os
import shutil
import sys
from pathlib import Path

import torch
from torch import nn

FRAMEWORK, SAVE_EVERY, STEPS = sys.argv[1], int(sys.argv[2]), 30
RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
WRITE_AT, MIB = map(int, os.environ.get("APPEND", "0:0").split(":"))
disk_usage = shutil.disk_usage
shutil.disk_usage = lambda path: disk_usage(path)._replace(free=1 << 40)  # the free space does not show a quota
torch.manual_seed(0)
ROWS = [{"x": x} for x in torch.randn(64, 1024)]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(1024, 1024)

    def forward(self, x):
        return {"loss": (self.layer(x) - x).square().mean()}


def record(when, **more):
    if RANK == 0:
        held = sorted(int(path.name[5:]) for path in Path().glob("runs/*/checkpoints/step-??????"))
        with Path(os.environ["RECORD"]).open("a") as file:
            file.write(json.dumps({"when": when, "held": held, **more}) + "\n")


def step_begins(step):
    """Wait for zrun's save, so that what the disk holds does not depend on its speed."""
    if module := sys.modules.get("zrun.state.resume.state_sequence"):
        rank = sys.modules["zrun.watch.rank.context"].current_rank()
        rank.part(module.StateSequence).saver.checkpoints.abandon()
    record(step)
    if step == WRITE_AT and RANK == WORLD - 1:
        Path("samples.raw").write_bytes(bytes(MIB << 20))
        Path("samples.raw").unlink()


def with_trainer(net):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Watch(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            step_begins(state.global_step + 1)

    saving = {"save_steps": SAVE_EVERY, "save_total_limit": 1} if SAVE_EVERY else {"save_strategy": "no"}
    args = TrainingArguments("out", max_steps=STEPS, use_cpu=True, report_to=[], disable_tqdm=True, **saving)
    Trainer(net, args, train_dataset=ROWS, callbacks=[Watch()]).train()


def with_lightning(net):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            step_begins(self.global_step + 1)
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    module = Module()
    module.net = net
    saving = [pl.callbacks.ModelCheckpoint("out", every_n_train_steps=SAVE_EVERY)] if SAVE_EVERY else []
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = pl.Trainer(max_steps=STEPS, devices=WORLD, callbacks=saving, enable_checkpointing=bool(saving), **quiet)
    trainer.fit(module, torch.utils.data.DataLoader(ROWS, 8))


model = Net()
globals()[f"with_{FRAMEWORK}"](model)
record("trained", weights=hashlib.sha256(model.layer.weight.detach().numpy().tobytes()).hexdigest())
if RANK == 0:
    torch.save(model.state_dict(), "final.pt")
