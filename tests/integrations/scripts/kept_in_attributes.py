"""Continues a training from a checkpoint of the framework, and keeps all kinds of state in attributes.

The arguments are `trainer` or `lightning`, and the folder of the starting checkpoint, which is written first if it is
missing. Under zrun, the process kills itself once in step 27, and once after the training. Each attempt that gets
there appends its results to `results.jsonl`.
"""

import collections
import functools
import io
import json
import os
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from tqdm import tqdm

START = Path(sys.argv[2])
ROWS = torch.randn(40, 4, generator=torch.Generator().manual_seed(1))
PROCESS_BEGAN = time.time()


def kill_once(name):
    if "ZRUN_ATTEMPT" in os.environ and not Path(name).exists():
        Path(name).touch()
        os.kill(os.getpid(), signal.SIGKILL)


@dataclass(slots=True)
class Meter:
    count: int = 0


def count_on(*owners):
    """Count in attributes that the framework's objects do not have."""
    for owner in owners:
        owner.tokens = {"total": getattr(owner, "tokens", {"total": torch.zeros(1)})["total"] + 1}
        owner.rows = getattr(owner, "rows", 0) + 4


def counted_on(*owners):
    return [[owner.tokens["total"].item(), owner.rows] for owner in owners]


class Habits:
    """What a callback does in each step."""

    began = None
    hooked = False

    def __init__(self):
        self.meters = collections.defaultdict(Meter)

    def begin(self):
        self.bar, self.drawn = tqdm(file=io.StringIO(), total=40), 0

    def step(self, layer, step):
        self.began = self.began or time.time()
        assert self.began >= PROCESS_BEGAN
        if not self.hooked:
            layer.weight.register_hook(lambda gradient: gradient * torch.arange(4))
            self.hooked = True
        self.meters[step % 2].count += 1
        self.bar.update(step - self.drawn)
        self.drawn = step
        assert self.bar.n == step
        if step == 27:
            kill_once("killed-in-training")


def with_trainer(start):
    import transformers

    class Net(torch.nn.Linear):
        def forward(self, x):
            return {"loss": (super().forward(x) - x.sum(1, keepdim=True)).square().mean()}

    class Callback(Habits, transformers.TrainerCallback):
        def on_train_begin(self, *_, **__):
            self.begin()

        def on_step_begin(self, args, state, control, model, **_):
            count_on(args, state, control)
            self.step(model, state.global_step + 1)

        def on_step_end(self, args, state, control, **_):
            state.log_history += [{"filler": number} for number in range(20)]

    class Weighted(transformers.Trainer):
        weight = 1.0

        @functools.wraps(transformers.Trainer.create_accelerator_and_postprocess)
        def create_accelerator_and_postprocess(self):
            super().create_accelerator_and_postprocess()

        def _load_optimizer_and_scheduler(self, checkpoint):
            super()._load_optimizer_and_scheduler(checkpoint)
            if checkpoint is not None:
                self.weight = 0.25

        def compute_loss(self, *args, **kwargs):
            return self.weight * super().compute_loss(*args, **kwargs)

        def describe_loss(self):
            """Names Trainer's own counters, as a subclass with its own logging does."""
            return self._total_loss_scalar / self._globalstep_last_logged

    options = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "per_device_train_batch_size": 4}
    options |= {"max_steps": 40, "save_strategy": "no"} if start else {"max_steps": 10, "save_steps": 10}
    options |= {"logging_steps": 7, "eval_strategy": "steps", "eval_steps": 9}
    arguments = transformers.TrainingArguments("out" if start else str(START), **options)
    model, callback = Net(4, 1), Callback()
    rows = [{"x": x} for x in ROWS]
    trainer = Weighted(model, arguments, train_dataset=rows, eval_dataset=rows[:4], callbacks=[callback])
    loss = trainer.train(str(START / "checkpoint-10") if start else None).training_loss
    history = [entry for entry in trainer.state.log_history[:-1] if "eval_runtime" not in entry]
    return model, callback, [loss, history, counted_on(arguments, trainer.state, trainer.control)]


def with_lightning(start):
    import lightning.pytorch as pl

    class Net(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer, self.weight = torch.nn.Linear(4, 1), 1.0

        def on_load_checkpoint(self, _):
            self.weight = 0.25

        def training_step(self, x):
            loss = self.weight * (self.layer(x) - x.sum(1, keepdim=True)).square().mean()
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    class Callback(Habits, pl.Callback):
        def on_train_start(self, *_):
            self.begin()

        def on_train_batch_start(self, trainer, model, *_):
            count_on(trainer, trainer.state)
            self.step(model.layer, trainer.global_step + 1)

    model, callback = Net(), Callback()
    stock = [
        pl.callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2),
        pl.callbacks.LearningRateMonitor(),
        pl.callbacks.EarlyStopping("loss", patience=9),
        pl.callbacks.Timer(),
        pl.callbacks.ThroughputMonitor(len),
        pl.callbacks.GradientAccumulationScheduler({0: 1}),
        pl.callbacks.TQDMProgressBar(),
        pl.callbacks.DeviceStatsMonitor(cpu_stats=False),
    ]
    trainer = pl.Trainer(
        max_epochs=4 if start else 1,
        accelerator="cpu",
        logger=pl.loggers.CSVLogger("logs"),
        enable_checkpointing=False,
        callbacks=[callback, *stock] if start else [],
    )
    trainer.fit(model, torch.utils.data.DataLoader(ROWS, 4), ckpt_path=START / "start.ckpt" if start else None)
    if not start:
        trainer.save_checkpoint(START / "start.ckpt")
    return model, callback, [model.weight, counted_on(trainer, trainer.state) if start else None]


train = {"trainer": with_trainer, "lightning": with_lightning}[sys.argv[1]]
if not START.exists():
    train(start=False)
torch.manual_seed(0)
trained, habits, more = train(start=True)
counts = {key: meter.count for key, meter in habits.meters.items()}
with Path("results.jsonl").open("a") as file:
    print(json.dumps([[one.tolist() for one in trained.parameters()], counts, more]), file=file)
kill_once("killed-after-training")
