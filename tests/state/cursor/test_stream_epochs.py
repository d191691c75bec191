"""A resume leaves a Hugging Face stream in its epoch, although the stream's state may be that of an earlier one."""

from functools import partial

import pytest
from tests.state.cursor.loops import interrupted, undisturbed
from torch.utils.data import DataLoader, IterableDataset

from zrun.state.loaders import outcome
from zrun.state.loaders.cursor import Cursor

pytestmark = [pytest.mark.forks, pytest.mark.long, pytest.mark.filterwarnings("ignore:.*(set_vital|worker processes)")]

WORKERS = {
    "none": {},
    "fork": {"num_workers": 2, "multiprocessing_context": "fork"},
    "persistent": {"num_workers": 2, "multiprocessing_context": "fork", "persistent_workers": True},
}


@pytest.fixture(autouse=True)
def _delete_streams_quickly(monkeypatch):
    monkeypatch.setattr("datasets.config.SLEEP_TIME_ON_THREADS_SHUTDOWN", 0)


def read(shards, length):
    yield from ({"x": 100 * shard + at} for shard in shards for at in range(length))


def stream(shards=2, length=9):
    """With two shards, epochs 0 to 2 have the same order, so that a stream in the wrong one begins as it should."""
    from datasets import IterableDataset as HubStream

    return HubStream.from_generator(read, gen_kwargs={"shards": list(range(shards)), "length": length})


def stateful(dataset, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(dataset, 3, **options)


def plain(dataset, **options):
    return DataLoader(dataset, 3, **options)


def set_epoch(loader, epoch):
    loader.dataset.set_epoch(epoch)


def assert_resumes(make, stops, **options):
    options = {"epochs": 3, "set_epoch": set_epoch} | options
    assert interrupted(make, stops, **options) == undisturbed(make, **options)


class Wrapper(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def set_epoch(self, epoch):
        self.rows.set_epoch(epoch)

    def __iter__(self):
        yield from self.rows

    def state_dict(self):
        return {"rows": self.rows.state_dict()}

    def load_state_dict(self, state):
        self.rows.load_state_dict(state["rows"])


class CountsEpochs(Wrapper):
    passes = 0

    def __iter__(self):
        self.rows.set_epoch(self.passes)
        yield from self.rows
        self.passes += 1

    def state_dict(self):
        return super().state_dict() | {"passes": self.passes}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.passes = state["passes"]


RECIPES = {
    "rows": stream,
    "shuffled": lambda: stream().shuffle(seed=0, buffer_size=4),
    "wrapped": lambda: Wrapper(stream()),
}


@pytest.mark.parametrize("workers", WORKERS)
@pytest.mark.parametrize("kind", [plain, stateful])
@pytest.mark.parametrize("recipe", RECIPES)
def test_a_resume_at_every_batch(recipe, kind, workers, said):
    def make():
        return kind(RECIPES[recipe](), **WORKERS[workers])

    expected = undisturbed(make, 3, set_epoch=set_epoch)
    for batch in range(7):
        stops = [(epoch, batch) for epoch in range(3) if epoch or batch]
        assert interrupted(make, stops, epochs=3, set_epoch=set_epoch) == expected, batch
    assert said.risks == []


@pytest.mark.parametrize("recipe", ["rows", "wrapped"])
def test_persistent_workers_that_are_resumed_after_each_batch(recipe, said):
    stops = [(1, batch) for batch in range(7)]
    assert_resumes(lambda: stateful(RECIPES[recipe](), **WORKERS["persistent"]), stops, epochs=2)
    assert said.risks == []


def test_workers_from_a_fork_server(said):
    assert_resumes(lambda: stateful(stream(), num_workers=2, multiprocessing_context="forkserver"), [(1, 6)], epochs=2)
    assert said.risks == []


def test_epochs_that_do_not_ascend(said):
    def count_down(loader, epoch):
        loader.dataset.set_epoch(2 - epoch)

    for workers in WORKERS.values():
        assert_resumes(partial(lambda options: stateful(stream(), **options), workers), [(1, 2)], set_epoch=count_down)
    assert said.risks == []


def test_a_mark_from_before_the_first_snapshot_of_the_workers(said):
    assert_resumes(lambda: stateful(stream(length=30), snapshot_every_n_steps=50, **WORKERS["fork"]), [(1, 15)])
    assert said.risks == []


def test_a_long_epoch_is_not_continued_in_another_one(said, monkeypatch):
    monkeypatch.setattr(outcome, "REREAD_LIMIT_S", 0)
    assert_resumes(lambda: stateful(stream(shards=8, length=3), **WORKERS["fork"]), [(3, 6)], epochs=4)
    assert said.risks == []


@pytest.mark.parametrize("workers", WORKERS)
def test_marks_of_the_right_epoch_are_used(workers, said):
    assert_resumes(lambda: stateful(stream(length=30), **WORKERS[workers]), [(0, 6), (1, 18), (2, 18)])
    assert (said.seeks(), said.risks) == (3, []), said.log


def test_a_wrapper_may_advance_the_epoch(said):
    assert_resumes(lambda: stateful(CountsEpochs(stream(shards=6))), [(1, 2), (2, 2), (2, 15)], set_epoch=None)
    assert (said.seeks(), said.risks) == (1, []), said.log


@pytest.mark.parametrize("position", [0, 1, 2])
def test_a_loaders_own_state_from_an_early_release(position):
    def make():
        loader = stateful(stream(), **WORKERS["fork"])
        set_epoch(loader, 1)
        return loader

    loader = make()
    batches = iter(loader)
    for _ in range(position):
        next(batches)
    state = loader.state_dict()

    resumed = make()
    Cursor([resumed]).load_unchecked([state], position)
    assert list(map(repr, resumed)) == [repr(batch) for batch in iter(batches.__next__, None)]
    assert resumed.dataset.epoch == 1
