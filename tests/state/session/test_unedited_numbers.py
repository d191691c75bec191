"""By default, a seeded script with `data` draws the same random numbers as without a Session, also after a resume."""

import json
import random
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from tests.state.session.epoch_loops import CrashError, attempt, wait_for_save
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

from zrun.core.errors import CheckpointError
from zrun.formats.checkpoint.directory import scan
from zrun.state.session import generators
from zrun.worker import Session

pytestmark = [pytest.mark.forks, pytest.mark.filterwarnings("ignore:.*worker processes")]

POINTS = torch.arange(12.0).view(12, 1)
PERSISTENT = {"num_workers": 1, "persistent_workers": True}


@pytest.fixture(autouse=True)
def _destroy_group():
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(POINTS)


class LazyLoader(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        yield from self.loader


def shuffled(**options):
    return lambda: DataLoader(POINTS, 3, shuffle=True, **options)


def train(make_loader, make_eval_loader, *, session, crash_after=None, evaluates_anew=False):
    """Train for three epochs of four steps, with an evaluation after each. Return the weights and the next draws."""
    for seed in (torch.manual_seed, random.seed, np.random.seed):
        seed(3)
    loader = make_loader()
    eval_loader = make_eval_loader()
    model = nn.Sequential(nn.Linear(1, 8), nn.Dropout(0.3), nn.Linear(8, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    run = SimpleNamespace(epochs=range, batches=lambda: loader, step=0)
    if session:
        run = Session(model=model, optimizer=optimizer, data=loader)

    for _ in run.epochs(3):
        gain = 1 + torch.rand(()).item()
        optimizer.param_groups[0]["lr"] = 0.1 * gain
        model.train()
        for batch in run.batches():
            if crash_after and run.step > crash_after:
                wait_for_save(run)
                raise CrashError
            noise = random.random() + np.random.rand()  # noqa: NPY002
            model(batch + noise).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if run.step == crash_after:
                run.save()
        model.eval()
        if evaluates_anew:
            eval_loader = make_eval_loader()
        for batch in eval_loader:
            model(batch)
    return json.dumps([[weights.tolist() for weights in model.parameters()], torch.rand(()).item(), random.random()])


LOADERS = {
    "shuffle": (shuffled(), shuffled()),
    "weighted": (lambda: DataLoader(POINTS, 3, sampler=WeightedRandomSampler([1] * 12, 12)), shuffled()),
    "own generator": (lambda: DataLoader(POINTS, 3, True, generator=torch.Generator().manual_seed(1)), shuffled()),
    "wrapper": (lambda: Wrapper(shuffled()()), shuffled()),
    "own __iter__": (lambda: LazyLoader(POINTS, 3, shuffle=True), shuffled()),
    "stream": (lambda: DataLoader(Stream(), 3), shuffled()),
    "wrapped stream": (lambda: Wrapper(DataLoader(Stream(), 3)), shuffled()),
    "workers": (shuffled(num_workers=2), shuffled(num_workers=1)),
    "persistent workers": (shuffled(**PERSISTENT), shuffled()),
    "persistent workers of a stream": (lambda: DataLoader(Stream(), 3, **PERSISTENT), shuffled()),
    "persistent workers in the evaluation": (shuffled(**PERSISTENT), shuffled(**PERSISTENT)),
}


def train_with_crashes(folder, *loaders, **options):
    """Crash in the first epoch, at its end, in the second and at its end."""
    for step in (2, 4, 7, 8, None):
        with attempt(folder, rng=None, strict=False), suppress(CrashError):
            return train(*loaders, session=True, crash_after=step, **options)
    raise AssertionError("the last attempt has crashed")


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[pytest.mark.long] if "workers" in kind else []) for kind in LOADERS]
)
def test_the_weights_are_those_of_the_unedited_script(tmp_path, kind):
    expected = train(*LOADERS[kind], session=False)
    with attempt(tmp_path / "undisturbed", rng=None, strict=False):
        assert train(*LOADERS[kind], session=True) == expected
    assert train_with_crashes(tmp_path / "resumed", *LOADERS[kind]) == expected


def test_persistent_workers_of_an_evaluation_take_no_second_seed(tmp_path):
    loaders = shuffled(), shuffled(**PERSISTENT)
    with attempt(tmp_path, rng=None), suppress(CrashError):
        train(*loaders, session=True, crash_after=6)
    with attempt(tmp_path, rng=None):
        assert train(*loaders, session=True) == train(*loaders, session=False)


@pytest.mark.long
def test_a_loader_that_each_evaluation_creates_draws_its_seed_each_time(tmp_path):
    loaders = shuffled(), shuffled(**PERSISTENT)
    expected = train(*loaders, session=False, evaluates_anew=True)
    assert train_with_crashes(tmp_path, *loaders, evaluates_anew=True) == expected


@pytest.mark.parametrize("first", ["derived", "stream"])
def test_a_run_keeps_the_mode_of_its_saved_state(tmp_path, first):
    loaders = LOADERS["shuffle"]
    with attempt(tmp_path / "undisturbed", rng=first):
        expected = train(*loaders, session=True)
    with attempt(tmp_path / "resumed", rng=first), suppress(CrashError):
        train(*loaders, session=True, crash_after=6)
    with attempt(tmp_path / "resumed", rng=None):
        assert train(*loaders, session=True) == expected
    assert {checkpoint.manifest.fingerprint["rng"] for checkpoint in scan(tmp_path / "resumed")} == {first}


def test_the_stored_record_has_its_first_format(tmp_path):
    """Later releases must read these keys, so treat this as a recorded file."""
    with attempt(tmp_path, rng=None):
        train(*LOADERS["shuffle"], session=True)
    record = scan(tmp_path)[0].manifest.values["rng/session"]
    assert sorted(record.pop("digests")) == ["numpy", "python", "torch"]
    assert record == {"replicas": 1, "device": None, "unseeded": False, "persistent": []}


def test_a_save_of_an_earlier_release_resumes_without_that_record(tmp_path):
    loaders = LOADERS["shuffle"]
    with attempt(tmp_path, rng="stream"), patch.object(generators, "_RECORD_KEY", "never/read"), suppress(CrashError):
        train(*loaders, session=True, crash_after=6)
    with attempt(tmp_path, rng=None):
        assert train(*loaders, session=True) == train(*loaders, session=False)


def test_a_job_that_asks_for_the_other_mode_is_told(tmp_path):
    with attempt(tmp_path, rng=None), suppress(CrashError):
        train(*LOADERS["shuffle"], session=True, crash_after=6)
    with attempt(tmp_path, rng="derived"), pytest.raises(CheckpointError, match="rng: saved 'stream', now 'derived'"):
        train(*LOADERS["shuffle"], session=True)


def test_a_session_without_data_seeds_each_step(tmp_path):
    with attempt(tmp_path, rng=None), Session(nn.Linear(1, 1)) as run:
        assert len({torch.initial_seed() for _ in run.steps(3)}) == 3
    assert scan(tmp_path)[0].manifest.fingerprint["rng"] == "derived"
