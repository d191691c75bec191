"""The framework-neutral parts of a resume without seeding, such as the position in a loader."""

import random
import sys

import numpy as np
import pytest
import torch
from tests.support.state.engine import prefetched, risks, stored
from torch.utils.data import DataLoader, Dataset, SubsetRandomSampler

from zrun.core.guard import Guard
from zrun.core.ipc.settings import RankSettings
from zrun.state.components import rng
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.reading import EpochReader
from zrun.state.resume.cache_settings import with_cache_defaults
from zrun.state.resume.managed_state import ManagedTraining
from zrun.watch.rank import context

__all__ = ["risks"]


class Augmented(Dataset):
    def __init__(self):
        self.loads, self.own = 0, np.random.default_rng(0)

    def __len__(self):
        return 20

    def __getitem__(self, index):
        self.loads += 1
        return index + torch.rand(()) + random.random() + self.own.random()


def start(loader, seed, saved=None):
    torch.manual_seed(seed)
    random.seed(seed)
    reader = EpochReader(Guard("reader", pytest.fail), loader)
    if saved is not None:
        reader.load_state_dict(saved)
    reader.begin_epoch()
    return reader, prefetched(loader)


def steps(reader, batches, count):
    """Each step draws too, as dropout does."""
    return [(reader.read(batches.__next__).item(), torch.rand(()).item()) for _ in range(count)]


@pytest.mark.parametrize("done", [1, 2, 3, 4, 15, 19])
def test_an_epoch_continues_exactly_and_rereads_only_a_few_batches(done, risks):
    loader, again = (DataLoader(Augmented(), sampler=SubsetRandomSampler(range(20))) for _ in range(2))
    reader, batches = start(loader, seed=0)
    steps(reader, batches, done)
    saved, generators = stored(reader.state_dict()), rng.capture()
    expected = steps(reader, batches, 20 - done)

    reader, batches = start(again, seed=1, saved=saved)
    reader.replay(batches, by_index=True)
    rng.apply(generators)
    assert again.dataset.loads <= 4
    assert steps(reader, batches, 20 - done) == expected
    assert risks == []


class Deck:
    """Each epoch's order builds on the one before."""

    def __init__(self):
        self.cards = list(range(20))
        self.dealer = random.Random(5)

    def __len__(self):
        return len(self.cards)

    def __iter__(self):
        self.dealer.shuffle(self.cards)
        yield from self.cards


def distributed(sampler):
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper

    return DistributedSamplerWrapper(sampler, num_replicas=1, rank=0, shuffle=False)


@pytest.mark.parametrize("wrap", [lambda sampler: sampler, distributed], ids=["plain", "distributed by Lightning"])
@pytest.mark.parametrize(("epochs", "done"), [(0, 2), (0, 9), (2, 2), (2, 9), (2, None)])
def test_a_sampler_that_shuffles_in_place_continues_exactly(epochs, done, wrap, risks):
    if wrap is distributed:
        pytest.importorskip("lightning")

    def epoch(sampler, saved=None):
        """Each epoch has a new loader."""
        return start(DataLoader(range(20), sampler=wrap(sampler)), seed=0, saved=saved)

    deck, again = Deck(), Deck()
    for _ in range(epochs):
        reader, batches = epoch(deck)
        steps(reader, batches, 20)
    if done is None:
        reader.end_epoch()
    else:
        reader, batches = epoch(deck)
        steps(reader, batches, done)
    saved = stored(reader.state_dict())
    expected = [*batches, *epoch(deck)[1]]

    if done is None:
        reader = EpochReader(Guard("reader", pytest.fail), DataLoader(range(20), sampler=wrap(again)))
        reader.load_state_dict(saved)
        reader.prepare(epochs)
    else:
        reader, batches = epoch(again, saved)
        reader.replay(batches, by_index=True)
    assert [*batches, *epoch(again)[1]] == expected
    assert risks == []


def test_a_state_without_the_samplers_attributes_still_resumes(risks):
    reader, batches = start(DataLoader(range(20), sampler=Deck()), seed=0)
    steps(reader, batches, 9)
    saved, expected = stored(reader.state_dict()), list(batches)
    del saved["order"]
    reader, batches = start(DataLoader(range(20), sampler=Deck()), seed=0, saved=saved)
    reader.replay(batches, by_index=True)
    assert (list(batches), risks) == (expected, [])


@pytest.mark.parametrize("changed", [range(1, 21), range(3)], ids=["other samples", "ends early"])
def test_data_that_does_not_repeat_is_reported(changed, risks):
    reader, batches = start(DataLoader(range(20)), seed=0)
    steps(reader, batches, 5)
    reader, batches = start(DataLoader(changed), seed=0, saved=stored(reader.state_dict()))
    reader.replay(batches, by_index=False)
    assert [code for code, _ in risks] == ["batch-differs"]


def test_a_comparison_that_a_lost_peer_has_interrupted_reports_nothing(risks):
    def lose_peer(_value):
        raise RuntimeError("connection closed by peer")

    loader = DataLoader(range(20))
    reader, batches = start(loader, seed=0)
    steps(reader, batches, 5)
    errors = []
    guard = Guard.with_error_handler(errors.append)
    resumed = EpochReader(guard, loader, cursor=Cursor([loader], guard.wrap(lose_peer)))
    resumed.load_state_dict(stored(reader.state_dict()))
    resumed.begin_epoch()

    resumed.seek()
    batches = iter(loader)
    resumed.replay(batches, by_index=False)
    assert [str(error) for error in errors] == ["connection closed by peer"]
    assert risks == []
    assert next(batches).item() == 5


def test_a_batch_that_the_step_changes_in_place_is_no_false_alarm(risks):
    reader, batches = start(DataLoader(range(20)), seed=0)
    reader.read(batches.__next__).add_(100)
    reader, batches = start(DataLoader(range(20)), seed=0, saved=stored(reader.state_dict()))
    reader.replay(batches, by_index=True)
    assert (reader.read(batches.__next__).item(), risks) == (1, [])


@pytest.mark.parametrize(("resume", "codes"), [("/runs/old/checkpoints", ["checkpoint-not-resumed"]), ("auto", [])])
def test_a_path_to_resume_from_is_reported_as_ignored(resume, codes, risks, monkeypatch):
    monkeypatch.delitem(sys.modules, "zrun.state.session.session", raising=False)
    context.current_rank().settings = RankSettings(resume=resume)
    ManagedTraining(None, world_size=1)
    assert [code for code, _ in risks] == codes


def test_only_default_checkpoint_settings_become_frugal():
    usual, chosen = (
        with_cache_defaults(RankSettings()),
        with_cache_defaults(RankSettings(save_every_steps=50, keep_last=5)),
    )
    assert (usual.save_every_steps, usual.keep_last, usual.keep_every_steps) == (None, 1, None)
    assert usual.save_every_auto
    assert (chosen.save_every_steps, chosen.save_every_s, chosen.keep_last) == (50, None, 5)
