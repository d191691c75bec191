"""From the ranks' reads to the verdict's line about loaders of different lengths."""

from itertools import islice

import pytest
from tests.support.restart.verification import start
from tests.worker.hooked import install
from torch.utils.data import DataLoader, IterableDataset

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.root_cause.uneven_loaders import describe_uneven_loaders
from zrun.watch.rank.loader_passes import LoaderPasses
from zrun.watch.steps.training import training_of

__all__ = ["install", "start"]


class Batches(IterableDataset):
    """Serves as a stream and as a batch sampler."""

    def __init__(self, count):
        self.count = count
        self.len_calls = 0

    def __iter__(self):
        return ([index] for index in range(self.count))

    def __len__(self):
        self.len_calls += 1
        return self.count


def with_own_sampler(count):
    return DataLoader(range(99), batch_sampler=Batches(count))


def measured(count):
    loader = with_own_sampler(count)
    assert len(loader) == count
    return loader


@pytest.fixture
def read(start, install):
    def run(number, make_loader, count, *, reads=6, trains=True):
        rank = start(number + 1).rank
        rank.world_size = 2
        install(rank, "batch-ids")
        for _ in islice(make_loader(count), reads):
            training_of(rank).step += trains
        passes = rank.part(LoaderPasses).describe()
        return Failure(number, "a", FailureKind.HUNG, 0, measurements={"loader_passes": passes})

    return run


@pytest.mark.parametrize(
    ("make_loader", "longer"),
    [
        (lambda count: DataLoader(range(2 * count), 2, shuffle=True), "8"),
        (measured, "8"),
        (with_own_sampler, "at least 6"),
        (lambda count: DataLoader(Batches(count)), "at least 6"),
    ],
    ids=["torch", "measured", "own-sampler", "stream"],
)
def test_different_lengths_are_named(read, make_loader, longer):
    text = describe_uneven_loaders([read(0, make_loader, 5), read(1, make_loader, 8)])
    assert text == f"the loaders differ in length: 5 batches on rank 0; {longer} batches on rank 1"


@pytest.mark.parametrize(("count", "options"), [(5, {"reads": 3}), (3, {"trains": False})], ids=["behind", "evaluates"])
def test_another_position_or_an_evaluation_is_no_difference(read, count, options):
    failures = [read(0, with_own_sampler, 5), read(1, with_own_sampler, count, **options)]
    assert describe_uneven_loaders(failures) == ""


def test_the_scripts_sampler_is_not_asked_for_its_length(read):
    loader = with_own_sampler(5)
    read(0, lambda _: loader, 5)
    assert loader.batch_sampler.len_calls == 0
