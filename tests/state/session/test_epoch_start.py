"""The code at the top of a resumed epoch draws the numbers that it drew before the fault."""

import random
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from tests.state.session.epoch_loops import CrashError, attempt, wait_for_save
from torch.utils.data import DataLoader, Dataset

from zrun.formats.checkpoint.directory import scan
from zrun.state.session import generators
from zrun.worker import Loader, Session

pytestmark = [pytest.mark.forks, pytest.mark.filterwarnings("ignore:.*worker processes")]


@pytest.fixture(autouse=True)
def _destroy_group():
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


def draw():
    return random.random() + np.random.rand() + torch.rand(()).item()  # noqa: NPY002


class Drawn(Dataset):
    offset = 0.0

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return self.offset + index


class DrawnByEpoch(Drawn):
    def set_epoch(self, _epoch):
        self.offset = draw()


def seed():
    for seed_one in (torch.manual_seed, random.seed, np.random.seed):
        seed_one(3)


def take_steps(run, batches, seen, crash_after):
    for batch in batches:
        if crash_after and run.step > crash_after:
            wait_for_save(run)
            raise CrashError
        seen.append((batch.tolist(), draw()))
        if run.step == crash_after:
            run.save()


def train(make_loader, seen, crash_after=None, *, session=True):
    """Three epochs of four steps, whose data depends on each global generator and on one of the script's."""
    seed()
    data = Drawn()
    loader = make_loader(data)
    own = torch.Generator().manual_seed(5)
    run = Session(data=loader, own=own) if session else SimpleNamespace(epochs=range, batches=lambda: loader, step=0)
    for _ in run.epochs(3):
        data.offset = draw() + torch.rand((), generator=own).item()
        take_steps(run, run.batches(), seen, crash_after)
    return seen


def resume(folder, function, crashes):
    seen = []
    for step in crashes:
        with attempt(folder, strict=False), pytest.raises(CrashError):
            function(seen, step)
    with attempt(folder, strict=False):
        function(seen, None)
    return seen


def shuffled(data, **options):
    return DataLoader(data, 2, shuffle=True, **options)


CRASHES = [1, 4, 5, 7, 8, 11]
"""In the first epoch, at its end, twice in the second, at its end, and before the last step."""


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.long)])
def test_a_dataloader_gets_the_data_of_the_unedited_script(tmp_path, workers):
    def make_loader(data):
        return shuffled(data, num_workers=workers)

    assert resume(tmp_path, lambda *args: train(make_loader, *args), CRASHES) == train(make_loader, [], session=False)


def test_a_loader_gets_the_data_of_an_undisturbed_run(tmp_path):
    def function(*args):
        train(lambda data: Loader(data, global_batch=2), *args)

    assert resume(tmp_path / "resumed", function, CRASHES) == resume(tmp_path / "undisturbed", function, [])


def test_a_set_epoch_that_steps_calls_draws_the_same_and_shifts_no_later_number(tmp_path):
    def function(seen, crash_after):
        seed()
        with Session(data=shuffled(DrawnByEpoch())) as run:
            take_steps(run, run.steps(12), seen, crash_after)

    assert resume(tmp_path / "resumed", function, CRASHES) == resume(tmp_path / "undisturbed", function, [])


@pytest.mark.parametrize("other_use", [None, "shuffle", "set_epoch"])
def test_steps_continues_a_passed_generator(tmp_path, other_use):
    def function(seen, crash_after):
        seed()
        own = torch.Generator().manual_seed(5)
        data = Drawn()
        if other_use == "set_epoch":
            data.set_epoch = lambda _: setattr(data, "offset", torch.rand((), generator=own).item())
        with Session(data=shuffled(data, generator=own if other_use == "shuffle" else None), own=own) as run:
            noisy = (batch + torch.rand((), generator=own) for batch in run.steps(12))
            take_steps(run, noisy, seen, crash_after)

    assert resume(tmp_path / "resumed", function, CRASHES) == resume(tmp_path / "undisturbed", function, [])


def test_a_save_of_an_earlier_release_draws_from_its_own_generators_and_goes_on_as_before(tmp_path):
    expected = train(shuffled, [], session=False)
    seen = []
    with attempt(tmp_path, strict=False), patch.object(generators, "_EPOCH_KEY", "never/read"), suppress(CrashError):
        train(shuffled, seen, 5)
    for step in (6, None):
        with attempt(tmp_path, strict=False), suppress(CrashError):
            train(shuffled, seen, step)

    assert seen[:5] + seen[8:] == expected[:5] + expected[8:]
    assert [number for _, number in seen] == [number for _, number in expected]
    # The rest of the epoch has one other offset, which the second resume has drawn again.
    shifts = [now[0][0] - before[0][0] for now, before in zip(seen[5:8], expected[5:8], strict=True)]
    assert shifts[0] != 0
    assert shifts == pytest.approx([shifts[0]] * 3)


def test_the_stored_record_has_its_first_format(tmp_path):
    """Later releases must read these keys, so treat this as a recorded file."""
    with attempt(tmp_path, strict=False), suppress(CrashError):
        train(shuffled, [], 5)
    record = scan(tmp_path)[0].manifest.values["rng/epoch-start"]
    assert sorted(record.pop("digests")) == sorted(record.pop("states")) == ["numpy", "python", "torch"]
    assert record == {
        "epoch": 1,
        "replicas": 1,
        "passed": {"extra:own": {"~tensor": "rng/epoch-start/passed/extra:own"}},
    }
