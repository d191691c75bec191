"""A dataset's changed attributes are restored, or else listed as missing in advance."""

import io
import random
from functools import partial

import pytest
import torch
from tests.state.cursor.loops import attempt, interrupted, undisturbed
from tests.support.state.datasets import OwnCursor, Twenty
from torch.utils.data import ChainDataset, DataLoader, IterableDataset, Subset

from zrun.core.guard import Guard
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.reading import EpochReader
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.training import training_of

STOPS = [(0, 1), (0, 9), (0, 10), (1, 0), (1, 2), (1, 15)]


class Queue(Twenty):
    def __init__(self):
        self.left = list(range(50))

    def __getitem__(self, _index):
        return self.left.pop()


class CountsPasses(IterableDataset):
    passes = 0

    def __iter__(self):
        self.passes += 1
        for self.row in range(20):
            yield 100 * self.passes + self.row


class OpenShard(Twenty):
    """Its number would be wrong without the file."""

    shard = None

    def __getitem__(self, index):
        if self.shard != index // 19:
            self.shard = index // 19
            self.file = io.StringIO(f"shard {self.shard}")
        return self.file.getvalue()


class Cache(Twenty):
    def __init__(self):
        self.images = {}

    def __getitem__(self, index):
        return self.images.setdefault(index, torch.full((10_000,), index))[0]


def missing():
    return training_of(current_rank()).protection_reporter.missing


@pytest.mark.parametrize(
    ("create", "left_out"),
    [
        (OwnCursor, []),
        (lambda: Subset(OwnCursor(), range(20)), []),
        (Queue, []),
        (CountsPasses, []),
        (OpenShard, ["OpenShard.shard"]),
        (Cache, ["Cache.images"]),
    ],
)
def test_the_batches_are_those_of_an_uninterrupted_run(create, left_out, said):
    def make():
        return DataLoader(create())

    assert interrupted(make, STOPS) == undisturbed(make)
    assert (missing(), said.risks) == (left_out, [])


@pytest.mark.forks
def test_a_counter_in_workers_is_listed_before_any_resume():
    attempt(partial(DataLoader, OwnCursor(), num_workers=1), stop=(0, 5))
    assert missing() == ["OwnCursor.cursor in the loader's workers"]


class Shuffled(IterableDataset):
    def __init__(self):
        self.generator = random.Random(0)

    def __iter__(self):
        rows = list(range(20))
        while rows:
            yield rows.pop(self.generator.randrange(len(rows)))


@pytest.mark.parametrize("create", [CountsPasses, Shuffled, lambda: ChainDataset([Shuffled()])])
def test_a_stream_that_all_ranks_share_keeps_its_order_on_other_ranks(create, monkeypatch):
    def make():
        return DataLoader(create())

    _, saved = attempt(make, stop=(1, 10))
    monkeypatch.setattr(current_rank(), "world_size", 3)
    loader = make()
    reader = EpochReader(Guard("reader", pytest.fail), loader, cursor=Cursor([loader]))
    reader.load_state_dict(saved["reader"])
    reader.move_to(9)
    reader.share_order()
    reader.prepare(1)
    reader.begin_epoch()

    batches = iter(loader)
    reader.seek()
    reader.replay(batches, by_index=False)
    assert list(map(repr, batches)) == [batch for batch, _ in undisturbed(make)[20 + 9 :]]


@pytest.mark.parametrize("stop", [(0, 9), (1, 0)])
@pytest.mark.parametrize(("create", "is_reset"), [(OwnCursor, True), (lambda: range(20), False)])
def test_attributes_that_other_ranks_do_not_get_are_a_risk(create, is_reset, stop, said, monkeypatch):
    _, saved = attempt(lambda: DataLoader(create()), stop=stop)
    monkeypatch.setattr(current_rank(), "world_size", 3)
    loader = DataLoader(create())
    reader = EpochReader(Guard("reader", pytest.fail), loader, cursor=Cursor([loader]))
    reader.load_state_dict(saved["reader"])
    reader.share_order()
    reader.prepare(saved["epoch"])

    what = "the number of ranks has changed, so the resume does not restore OwnCursor.cursor"
    assert said.risks == [("inexact-resume", what)] * is_reset
