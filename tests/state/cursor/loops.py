"""A loop that reads as the frameworks do, with restarts, and the same loop without zrun."""

import multiprocessing
import random
from itertools import islice

import pytest
import torch
from tests.support.state.engine import prefetched, stored
from torch.utils.data import IterableDataset, get_worker_info

from zrun.core.guard import Guard
from zrun.state.components import rng
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.reading import EpochReader

loads = multiprocessing.get_context("fork").Value("i", 0)
"""The samples that the last attempt and its workers have loaded."""


def count_load():
    with loads.get_lock():
        loads.value += 1


class Rows(IterableDataset):
    """Each worker has a share of another length. Each pass that ends changes the next one's rows."""

    def __init__(self, lengths=(121, 30, 100)):
        self.lengths = lengths
        self.place = {"row": 0, "passes": 0}

    def __iter__(self):
        worker = getattr(get_worker_info(), "id", 0)
        while self.place["row"] < self.lengths[worker]:
            count_load()
            self.place["row"] += 1
            yield self.sample(worker)
        self.place = {"row": 0, "passes": self.place["passes"] + 1}

    def sample(self, worker):
        return 10_000 * self.place["passes"] + 1000 * worker + self.place["row"]

    def state_dict(self):
        return self.place

    def load_state_dict(self, state):
        self.place.update(state)


def seed(value):
    torch.manual_seed(value)
    random.seed(value)


def step(batch):
    return repr(batch), torch.rand(()).item()


def undisturbed(make, epochs=2, limit=None, set_epoch=None):
    seed(0)
    loader = make()
    steps = []
    for epoch in range(epochs):
        if set_epoch is not None:
            set_epoch(loader, epoch)
        steps += map(step, islice(prefetched(loader), limit))
    return steps


def attempt(make, saved=None, stop=None, epochs=2, limit=None, gather=None, iterate=prefetched, set_epoch=None):
    """Train until `stop`, which is an epoch and a batch. Return the steps, and the state there."""
    seed(0 if saved is None else 99)
    loads.value = 0
    loader = make()
    reader = EpochReader(Guard("reader", pytest.fail), loader, cursor=Cursor([loader], gather))
    if saved is not None:
        reader.load_state_dict(saved["reader"])
        reader.prepare(saved["epoch"])
        rng.apply(saved["generators"])

    def state():
        return stored({"epoch": epoch, "reader": reader.state_dict(), "generators": rng.capture()})

    steps = []
    for epoch in range(0 if saved is None else saved["epoch"], epochs):
        if stop == (epoch, 0):
            return steps, state()
        if set_epoch is not None:
            set_epoch(loader, epoch)
        reader.begin_epoch()
        batches = iterate(loader)
        if saved is not None and saved["epoch"] == epoch and saved["reader"]["batches"]:
            reader.seek()
            reader.replay(batches, by_index=True)
            rng.apply(saved["generators"])

        while reader.batches != limit:
            try:
                steps.append(step(reader.read(batches.__next__)))
            except StopIteration:
                break
            if stop == (epoch, reader.batches):
                return steps, state()
        reader.end_epoch()
    assert stop is None
    return steps, None


def interrupted(make, stops, **options):
    whole = []
    saved = None
    for stop in (*stops, None):
        steps, saved = attempt(make, saved, stop, **options)
        whole += steps
    return whole
