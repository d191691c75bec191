"""An epoch loop that runs with or without a Session, and restarts within one process."""

import json
import os
import random
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn

from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank import context
from zrun.worker import Session

EPOCHS = 3


class CrashError(Exception):
    pass


@contextmanager
def attempt(folder, **settings):
    """The context of a new rank process. Any resume risk raises, unless `strict` is off."""
    settings = RankSettings(**{"rng": "stream", "strict": True, "save_initial": False} | settings)
    place = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    with (
        patch.object(context, "_here", [context.RankContext(*place, 0, settings)]),
        patch.dict(os.environ, ZRUN_CHECKPOINT_DIR=str(folder)),
    ):
        yield


def wait_for_save(run):
    run._loop.saver.checkpoints.finish()


def train(make_loader, *, session, crash_after=None, limit=None, set_epoch=True, seen=None):
    """Return the batches, and the final weights and running total. `crash_after` is the step to save before crashing."""
    torch.manual_seed(3)
    random.seed(3)
    loader, seen = make_loader(), [] if seen is None else seen
    model = nn.Sequential(nn.Linear(1, 4), nn.Dropout(0.3), nn.Linear(4, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
    run = SimpleNamespace(epochs=range, batches=lambda: loader, batch_index=0, state={})
    if session:
        run = Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader)
    for epoch in run.epochs(EPOCHS):
        for owner in (getattr(loader, "sampler", None), getattr(loader, "dataset", None)):
            if set_epoch and hasattr(owner, "set_epoch"):
                owner.set_epoch(epoch)
        optimizer.param_groups[0]["lr"] *= 0.9
        run.state["total"] = 0.0
        model.train()
        for index, batch in enumerate(run.batches(), run.batch_index):
            if crash_after and run.step > crash_after:
                wait_for_save(run)
                raise CrashError
            values = batch["x"] if isinstance(batch, dict) else batch
            seen.append([epoch, index, values.tolist()])
            optimizer.zero_grad()
            loss = model(values.float().view(-1, 1)).square().mean()
            loss.backward()
            optimizer.step()
            run.state["total"] += loss.item()
            if crash_after and run.step == crash_after:
                run.save()
            if index + 1 == limit:
                break
        model.eval()
        seen.append([loss.item(), run.state["total"], torch.rand(()).item()])
        scheduler.step()
    return json.dumps([seen, [one.tolist() for one in model.parameters()]])


def train_with_crashes(folder, make_loader, steps, settings=None, **options):
    seen = []
    for step in steps:
        with attempt(folder, **settings or {}), suppress(CrashError):
            train(make_loader, session=True, crash_after=step, seen=seen, **options)
            raise AssertionError(f"the loop ended before step {step + 1}")
    with attempt(folder, **settings or {}):
        return train(make_loader, session=True, seen=seen, **options)
