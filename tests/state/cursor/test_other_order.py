"""A resume stops reading a stream that has another order than before, and no other stream."""

import dataclasses
import itertools
import random

import pytest
import torch
from tests.state.cursor.loops import Rows, attempt, count_load, loads
from torch.utils.data import DataLoader, IterableDataset

from zrun.state.loaders.first_batches import OTHER_ORDER
from zrun.state.loaders.outcome import Quality, SeekOutcome
from zrun.watch.rank.context import current_rank

REPORT = (OTHER_ORDER.risk, OTHER_ORDER.what)
unseeded = random.SystemRandom().random


class Endless(IterableDataset):
    def __init__(self, sample):
        self.sample = sample

    def __iter__(self):
        for row in itertools.count():
            count_load()
            yield self.sample(row)


def resampled(_row):
    return {"input": unseeded(), "mask": 1}


def train(sample, saved=None, stop=None, gather=None, **options):
    def make():
        return DataLoader(Endless(sample), 2, **options)

    return attempt(make, saved, stop and (0, stop), epochs=1, limit=110, gather=gather)


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.long)])
def test_each_restart_of_a_resampled_stream_trains_at_once(said, workers):
    _, saved = train(resampled, stop=100, num_workers=workers)
    for stop in (105, None):
        steps, saved = train(resampled, saved, stop, num_workers=workers)
        assert len(steps) == 5
        assert loads.value < 40
    assert set(said.risks) == {REPORT}


def test_labels_show_that_only_the_augmentation_differs(said):
    def augmented(row):
        return {"input": unseeded(), "label": row}

    _, saved = train(augmented, stop=100)
    steps, _ = train(augmented, saved)
    assert "tensor([200, 201])" in steps[0][0]
    assert REPORT not in said.risks


def test_a_stream_that_shares_its_generator_with_the_steps_resumes_exactly(said):
    def masked(row):
        return row + torch.rand(())

    _, saved = train(masked, stop=100)
    assert train(masked, saved)[0] == train(masked)[0][100:]
    assert said.risks == []


def test_a_rank_gives_up_with_another(said):
    def gather(value):
        return [value, True] if isinstance(value, bool) else [value]

    _, saved = train(int, stop=100)
    steps, _ = train(int, saved, gather=gather)
    assert steps[0][0] == "tensor([16, 17])"
    assert said.risks == [REPORT]


def test_no_rank_waits_for_one_that_has_no_stream():
    def gather(value):
        assert isinstance(value, SeekOutcome)
        return [value, SeekOutcome(Quality.FAILED, is_followed=False)]

    _, saved = train(resampled, stop=100)
    train(resampled, saved, gather=gather)
    assert loads.value >= 220


@pytest.mark.parametrize("reason", ["strict", "other ranks", "an earlier release"])
def test_it_reads_on_with(said, monkeypatch, reason):
    rank = current_rank()
    _, saved = train(resampled, stop=100)
    if reason == "strict":
        monkeypatch.setattr(rank, "settings", dataclasses.replace(rank.settings, strict=True))
    elif reason == "other ranks":
        monkeypatch.setattr(rank, "world_size", 2)
    else:
        del saved["reader"]["first_batches"]

    train(resampled, saved)
    assert loads.value >= 220
    assert REPORT not in said.risks


def test_a_stream_with_a_state_keeps_its_position(said):
    class Noisy(Rows):
        def sample(self, _worker):
            return unseeded()

    def make():
        return DataLoader(Noisy(), 1)

    _, saved = attempt(make, stop=(0, 100), epochs=1)
    assert len(attempt(make, saved, epochs=1)[0]) == 21
    assert REPORT not in said.risks
