"""The batches of a stream have ids, and their content verifies a resume as far as it can."""

import os
from itertools import islice

import pytest
import torch
from tests.support.restart.verification import FEATURES, start
from tests.worker.hooked import install
from torch.utils.data import DataLoader, IterableDataset

from zrun.formats.step_records import Part, StepRecord
from zrun.restart.verify.repeated_steps import RepeatedSteps
from zrun.restart.verify.results import Agreed, Risk

__all__ = ["install", "start"]


class Rows(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class SeekableRows(IterableDataset):
    position = 0

    def __iter__(self):
        while self.position < 11:
            self.position += 1
            yield self.position - 1

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def train(attempt, batches):
    """Return the id that each step has shown."""
    names = []
    for _ in batches:
        names.append(attempt.rank.heartbeat.batch())
        attempt.train()
    return names


def loader(rows=range(12), **options):
    return DataLoader(Rows(rows), 2, **options)


def test_an_id_follows_from_the_position_and_the_content(start):
    names = train(start(1), loader([0, 1, 0, 1, 2, 3]))
    others = train(start(2), loader([0, 1, 0, 1, 2, 4]))
    assert names[:2] == others[:2]
    assert len({*names, *others}) == 4


def test_a_loader_inside_the_stream_is_not_the_script_s(start):
    assert train(start(1), loader(DataLoader(range(12), None))) == train(start(2), loader())


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*(LeafSpec|set_vital)")
def test_the_loaders_of_libraries_give_the_same_ids(start, install):
    from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
    from lightning.pytorch.loops.fetchers import _PrefetchDataFetcher
    from lightning.pytorch.utilities import CombinedLoader
    from torchdata.stateful_dataloader import StatefulDataLoader

    attempt = start(1)
    install(attempt.rank, *FEATURES, "dispatched-batch-ids")
    rows = Rows(range(11))
    names = train(attempt, DataLoader(rows, 2))
    for kind in (DataLoaderShard, DataLoaderDispatcher):
        for skipped in (0, 2, 5):
            assert train(attempt, kind(rows, batch_size=2, skip_batches=skipped)) == names[skipped:]

    fetcher = _PrefetchDataFetcher()
    fetcher.setup(CombinedLoader(DataLoader(rows, 2), "max_size_cycle"))
    assert train(attempt, fetcher) == names

    stateful = StatefulDataLoader(SeekableRows(), 2)
    assert train(attempt, islice(stateful, 3)) == names[:3]
    resumed = StatefulDataLoader(SeekableRows(), 2)
    resumed.load_state_dict(stateful.state_dict())
    assert train(attempt, resumed) == names[3:]


def augment(rows):
    return torch.tensor(rows), os.urandom(8)


@pytest.mark.parametrize(
    ("rows", "collate", "expected"),
    [
        (range(6, 12), None, [Agreed.DATA]),
        (range(6), None, [Risk.BATCH_DIFFERS]),
        (range(8, 14), None, [Risk.BATCH_DIFFERS]),
        ([6, 7, 8, 9, 20, 21], None, [Agreed.DATA, Risk.BATCH_DIFFERS]),
        (range(6, 12), augment, []),
        (range(6), lambda _: object(), []),
        (range(6), lambda _: torch.ones(2), []),
    ],
    ids=["right", "from the start", "too far", "differs later", "augmented", "unreadable", "all alike"],
)
def test_what_the_content_says_about_a_resume(start, rows, collate, expected):
    first = start(1)
    batches = iter(loader(collate_fn=collate))
    train(first, islice(batches, 3))
    train(first.save(), batches)

    second = start(2).load()
    train(second, loader(rows, collate_fn=collate))
    results = RepeatedSteps(second.rank, 3, {}, [1]).compare_until(StepRecord(6))
    assert [getattr(result, "risk", result) for result in results] == expected


@pytest.mark.parametrize("skipped", [0, 3])
def test_a_risk_says_if_a_stream_that_does_not_repeat_may_have_begun_again(start, skipped):
    first = start(1)
    batches = iter(loader(collate_fn=augment))
    train(first, islice(batches, 3))
    train(first.save(), batches)

    second = start(2).load()
    train(second, islice(loader(collate_fn=augment), skipped, skipped + 1))
    before = StepRecord(4)
    before.add({Part.GENERATORS: {"torch": 1}})
    now = StepRecord(4)
    now.add({Part.GENERATORS: {"torch": 2}})
    (risk,) = RepeatedSteps(second.rank, 3, {4: before}, [1]).compare_until(now)
    assert ("may have begun again" in risk.what) == (skipped == 0)
