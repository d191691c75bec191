"""Runs a script with a Session in this process, as the successive attempts of one run."""

import importlib.util
import os
import sys
from contextlib import suppress
from textwrap import dedent, indent
from unittest.mock import patch

from tests.support.restart.starts import settings_of

from zrun.core.hooks.table import FEATURES
from zrun.core.ipc.events import RankEventReader, RankEventWriter
from zrun.watch.hook_installer import install_feature
from zrun.watch.pytorch import backward_loss
from zrun.watch.rank import context
from zrun.watch.steps.training import Training

HEADER = """
import copy, types, weakref
import torch
from torch import nn
from zrun.worker import Loader, Session

def build():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    loader = torch.utils.data.DataLoader(torch.randn(40, 4), batch_size=4)
    return model, torch.optim.Adam(model.parameters(), lr=0.1), loader

def learn(model, optimizer, batch, weight=1.0, update=True):
    (model(batch).square().mean() * weight).backward()
    if update:
        optimizer.step()
        optimizer.zero_grad()
"""


def loop(setup="", step="", epoch="", extras="", learn=""):
    """Return a script with three epochs of ten steps, and these lines before the loop, in a step and in an epoch."""
    return f"""
def main():
    model, optimizer, loader = build()
{indent(dedent(setup), " " * 4)}
    run = Session(model=model, optimizer=optimizer, data=loader, {extras})
    for epoch in run.epochs(3):
{indent(dedent(epoch), " " * 8)}
        for index, batch in enumerate(run.batches(), run.batch_index):
            fault(run)
            learn(model, optimizer, batch, {learn})
{indent(dedent(step), " " * 12)}
main()
"""


class CrashError(Exception):
    pass


class Run:
    """The script calls `fault(run)` at the top of each step, and may append to `seen`. The job is strict by default."""

    def __init__(self, folder):
        self.folder = folder
        self.number = 0
        self.seen = []
        self.notes = []
        folder.mkdir(exist_ok=True)

    def attempt(self, script, *, save=None, crash=None, **settings):
        """Return the risks and warnings. After the step `save`, the attempt ends in the next one, or else in `crash`."""
        self.number += 1
        crash = crash or (save and save + 1)

        def fault(run):
            if run.step == save:
                run.save()
            if run.step == crash:
                run._loop.saver.checkpoints.finish()
                raise CrashError

        file = self.folder / f"script{self.number}.py"
        file.write_text(HEADER + dedent(script))
        module = importlib.util.module_from_spec(importlib.util.spec_from_file_location("users_script", file))
        vars(module).update(fault=fault, seen=self.seen)

        notes = self.folder / f"notes{self.number}"
        writer = RankEventWriter(notes, None)
        options = settings_of(self.number, **{"strict": True, "save_initial": False} | settings)
        rank = context.RankContext(0, 1, self.number, options, event_writer=writer)
        variables = {"ZRUN_RUN_DIR": str(self.folder), "ZRUN_CHECKPOINT_DIR": str(self.folder / "checkpoints")}
        with (
            patch.object(context, "_here", [rank]),
            patch.object(backward_loss, "_installed", []),
            patch.object(Training, "in_training_thread", return_value=True),  # it asks for a heartbeat
            patch.dict(os.environ, variables),
        ):
            sys.modules[module.__name__] = module
            patches = install_feature(rank, FEATURES["backward-loss"], sys.modules["torch"])
            try:
                with suppress(CrashError):
                    exec(compile(file.read_text(), file, "exec"), vars(module))
            finally:
                patches.remove()
                writer.forget()
                del sys.modules[module.__name__]
        self.notes = RankEventReader(notes).read()
        return [text for note in self.notes if (text := note.get("message") or note.get("what"))]
