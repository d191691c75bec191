"""A resumed stream yields what it yields without zrun and without a restart, and seeks wherever that is exact."""

import copy
import dataclasses
import itertools
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from tests.state.cursor.loops import Rows, attempt, interrupted, loads, undisturbed
from tests.support.state.datasets import Augmented, Endless, loader_of
from torch.utils.data import DataLoader, IterableDataset

from zrun.state.loaders import loader_cursor, outcome, progress
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.outcome import Quality, SeekOutcome
from zrun.state.marks import packing, track
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.training import training_of

pytestmark = [pytest.mark.forks, pytest.mark.filterwarnings("ignore:This DataLoader will create")]

WORKERS = {"none": {}, "three": {"num_workers": 3}, "persistent": {"num_workers": 3, "persistent_workers": True}}
each_kind_of_workers = pytest.mark.parametrize(
    "options",
    [pytest.param(options, marks=[pytest.mark.long] * bool(options)) for options in WORKERS.values()],
    ids=WORKERS,
)


class KeepsItsStart(IterableDataset):
    """A loaded state would apply to every later pass. `__iter__` reads it at once."""

    start = 0

    def __iter__(self):
        return map(self.load, range(self.start, 100))

    def load(self, row):
        self.next_row = row + 1
        return row

    def state_dict(self):
        return {"row": self.next_row}

    def load_state_dict(self, state):
        self.start = state["row"]


@each_kind_of_workers
@pytest.mark.parametrize("kind", [Rows, Augmented, KeepsItsStart])
def test_each_restart_seeks(kind, options, said):
    make = partial(loader_of, kind, **options)
    assert interrupted(make, [(0, 25), (0, 26), (0, 40), (1, 30)]) == undisturbed(make)
    assert (said.seeks(), said.risks, said.warnings) == (4, [], [])


def test_a_loop_that_creates_its_iterator_before_the_seek(said):
    """Trainer does so with a loader that Accelerate has not prepared."""
    make = partial(loader_of, Rows)
    assert interrupted(make, [(0, 2), (0, 25), (1, 0), (1, 30)], iterate=iter) == undisturbed(make)
    assert (said.seeks(), said.risks) == (2, [])


def test_a_restart_at_every_batch(said):
    make = partial(loader_of, partial(Rows, [19]))
    stops = list(itertools.product(range(2), range(11)))[1:]
    assert interrupted(make, stops) == undisturbed(make)
    assert said.risks == []


@pytest.mark.long
def test_workers_that_have_ended_stay_so(said):
    make = partial(loader_of, Rows, num_workers=3)
    stops = [(0, batch) for batch in (47, 63, 80, 116, 125, 126)]
    assert interrupted(make, stops) == undisturbed(make)
    assert (said.seeks(), said.risks) == (len(stops), [])


@pytest.mark.long
def test_spawned_workers_seek(said):
    make = partial(loader_of, KeepsItsStart, num_workers=1, multiprocessing_context="spawn")
    assert interrupted(make, [(0, 30)], epochs=1) == undisturbed(make, epochs=1)
    assert said.seeks() == 1


def test_a_seek_loads_only_the_last_batches():
    make = partial(loader_of, partial(Rows, [2000]))
    _, saved = attempt(make, stop=(0, 500))
    attempt(make, saved, stop=(0, 501))
    assert loads.value == 2 * (4 + 3 + 2)  # checked, repeated, and trained or read ahead


def test_a_loader_that_continues_across_epochs(said):
    assert interrupted(Endless, [(0, 15), (1, 2), (1, 12)], limit=20) == undisturbed(Endless, limit=20)
    assert (said.seeks(), said.risks) == (2, [])


class LosesItsBuffer(Rows):
    def __iter__(self):
        buffer = []
        for row in super().__iter__():
            buffer.append(row)
            if len(buffer) > 5:
                yield buffer.pop(row % 5)
        yield from buffer


class CannotLoad(Rows):
    def load_state_dict(self, state):
        raise NotImplementedError("no seeking")


class LoadsTheEnd(Rows):
    def load_state_dict(self, state):
        self.place["row"] = state["row"] and 1000


class IgnoresTheLoad(Rows):
    def load_state_dict(self, state):
        pass


class CannotSave(Rows):
    def state_dict(self):
        torch.rand(())
        raise KeyError("offset")


class Huge(Rows):
    def state_dict(self):
        return {"buffer": [0] * 1_000_000}


class Opaque(Rows):
    def state_dict(self):
        return {"reader": object()}


class Constant(Rows):
    def state_dict(self):
        return {}


class Unreadable(Rows):
    def sample(self, worker):
        return SimpleNamespace(row=super().sample(worker))


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        (CannotLoad, "raised NotImplementedError"),
        (LoadsTheEnd, "ends too early"),
        (IgnoresTheLoad, "at its start again"),
        (CannotSave, "raised KeyError"),
        (Huge, "more than 8 MiB"),
        (Opaque, "objects other than"),
        (Constant, "does not change"),
    ],
)
def test_a_useless_state_costs_only_time_however_long(kind, reason, workers, said, monkeypatch):
    monkeypatch.setattr(outcome, "REREAD_LIMIT_S", 0)
    make = partial(loader_of, kind, num_workers=workers)
    assert interrupted(make, [(1, 30)]) == undisturbed(make)
    assert [reason in line for line in said.log] == [True]
    assert said.risks == []


@each_kind_of_workers
@pytest.mark.parametrize(("kind", "reason"), [(LosesItsBuffer, "other batches"), (Unreadable, "cannot compare")])
def test_a_short_epoch_is_read_again_after_a_failed_check(kind, reason, options, said):
    make = partial(loader_of, kind, **options)
    assert interrupted(make, [(0, 30), (0, 40)]) == undisturbed(make)
    assert [reason in line for line in said.log] == [True, True]
    assert said.risks == []


def test_batches_that_all_look_alike_confirm_no_seek(said):
    class Tagged(LosesItsBuffer):
        def __iter__(self):
            for row in super().__iter__():
                yield {"graph": SimpleNamespace(row=row), "source": "web"}

    make = partial(loader_of, Tagged)
    assert interrupted(make, [(0, 30)]) == undisturbed(make)
    assert ["cannot compare" in line for line in said.log] == [True]


@pytest.mark.parametrize("strict", [False, True])
def test_a_long_epoch_keeps_the_seek_unless_the_job_is_strict(strict, said, monkeypatch):
    monkeypatch.setattr(loader_cursor, "time", SimpleNamespace(monotonic=partial(next, itertools.count(0, 5))))
    current_rank().settings = dataclasses.replace(current_rank().settings, strict=strict)
    make = partial(loader_of, LosesItsBuffer)
    steps = interrupted(make, [(0, 30)], epochs=1)
    if strict:
        assert (steps, said.risks) == (undisturbed(make, epochs=1), [])
    else:
        assert [code for code, _ in said.risks] == ["inexact-resume"]
        assert loads.value < 80


@each_kind_of_workers
def test_a_rank_gives_up_its_seek_if_that_of_another_has_failed(options, said):
    make = partial(loader_of, Augmented, **options)
    other = SeekOutcome(Quality.FAILED, "another rank's reason")
    assert interrupted(make, [(0, 30)], gather=lambda own: [own, other]) == undisturbed(make)
    assert said.log == ["reading the data again from the start of the epoch: another rank's reason"]


def test_a_mark_is_not_used_with_other_workers(said):
    _, saved = attempt(partial(loader_of, Rows), stop=(0, 30))
    attempt(partial(loader_of, Rows, num_workers=1), saved, stop=(0, 31))
    assert ["settings have changed" in line for line in said.log] == [True]


def test_a_collective_in_state_dict_never_starts(said):
    class Gathers(Rows):
        def state_dict(self):
            dist.all_gather_object([None], self.place)
            pytest.fail("another rank would not have joined")

    make = partial(loader_of, Gathers)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert interrupted(make, [(0, 30)]) == undisturbed(make)
    finally:
        dist.destroy_process_group()
    assert ["cannot use collectives" in line for line in said.log] == [True]


def test_only_the_trainings_pass_is_followed():
    loader = loader_of(KeepsItsStart)
    method = DataLoader.__iter__
    cursor = Cursor([loader])
    cursor.begin_pass()
    batches = iter(loader)
    assert DataLoader.__iter__ is method
    assert next(batches) == next(iter(loader))
    assert cursor.state_dict(0, 1)[0]["position"] == 1
    assert copy.deepcopy(batches) is None


@pytest.mark.parametrize("cost_s", [0.001, 0.04, 2])
def test_marks_take_a_bounded_share_of_the_time(cost_s, monkeypatch):
    monkeypatch.undo()
    followed = track.Track(workers=1, look_back=5)
    monkeypatch.setattr(track, "time", SimpleNamespace(monotonic=lambda: followed.position))  # a second for each batch
    marks = 0
    for _ in range(20_000):
        if followed.wants_mark():
            followed.add(track.Mark(followed.position, [{"state": marks}]), cost_s)
            marks += 1
        followed.count(0)
    assert 0.0004 < marks * cost_s / followed.position < 0.001
    assert len(followed._marks) < 10


class Stateless(IterableDataset):
    def __iter__(self):
        yield from range(400)


def test_a_reread_shows_its_progress(said, monkeypatch):
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=partial(next, itertools.count())))
    interrupted(partial(loader_of, Stateless), [(0, 30)])
    assert said.console == [
        "reading the data again: batch 4 of 30, about 26s left (Stateless has no state_dict())",
        "reading the data again: batch 10 of 30, about 20s left",
        "reading the data again: batch 22 of 30, about 8.0s left",
    ]


@pytest.mark.parametrize(("kind", "least", "most"), [(Stateless, 40, 51), (Rows, 0, 0)])
def test_the_cost_of_a_reread_is_known_in_advance(kind, least, most, monkeypatch):
    monkeypatch.setattr(loader_cursor, "time", SimpleNamespace(monotonic=partial(next, itertools.count())))
    attempt(partial(loader_of, kind), stop=(0, 50))
    assert least <= training_of(current_rank()).protection_reporter.reread_s <= most


def test_packing_keeps_values():
    value = {"a": (1, None, b"\n"), 2: [torch.ones(2, 3, dtype=torch.bfloat16).T, torch.tensor(3), torch.empty(0, 2)]}
    value["array"] = np.arange(3, dtype=np.uint32)
    assert repr(packing.unpack(packing.pack(value))) == repr(value)
    with pytest.raises(ValueError, match="truncated"):
        packing.unpack(packing.pack(value)[:-8])
