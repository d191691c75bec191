"""Trainer saves every 7 steps, and each step takes 100 s by the clock of zrun's timed checkpoints.

Rank 0 appends the step of each checkpoint that zrun begins to the file `begun`.
"""

import argparse
import errno
import os
import signal
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

from zrun.restart.resume import framework_saves
from zrun.state.disk import commit
from zrun.state.resume.state_sequence import StateSequence
from zrun.state.saves import saving, schedule
from zrun.watch.rank.context import current_rank

parser = argparse.ArgumentParser()
parser.add_argument("--killed-in", type=int, default=0)
parser.add_argument("--outage-until", type=int, default=0)
options = parser.parse_args()

clock = SimpleNamespace(now=0, monotonic=lambda: clock.now, time=lambda: clock.now)
framework_saves.time = clock
saving.SaveClock = partial(saving.SaveClock, clock=clock.monotonic)
schedule.Countdown = partial(schedule.Countdown, clock=clock.monotonic)


def record_begin(begin, directory, step, *arguments):
    with Path("begun").open("a") as file:
        print(step, file=file)
    if step <= options.outage_until:
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return begin(directory, step, *arguments)


commit.begin = partial(record_begin, commit.begin)


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class PassTime(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        rank = current_rank()
        rank.part(StateSequence).saver.checkpoints.finish()
        clock.now += 100
        if (state.global_step, rank.attempt) == (options.killed_in, 1):
            os.kill(os.getpid(), signal.SIGKILL)


torch.manual_seed(0)
arguments = TrainingArguments("out", max_steps=19, save_steps=7, use_cpu=True, report_to=[], disable_tqdm=True)
Trainer(Model(8, 1), arguments, train_dataset=[{"x": x} for x in torch.randn(400, 8)], callbacks=[PassTime()]).train()
