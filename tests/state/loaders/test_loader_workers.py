"""Random augmentation in loader workers resumes exactly, in a loop that reads as the frameworks do."""

import gc
import multiprocessing
import random
import subprocess
import threading
from functools import partial
from itertools import islice

import numpy as np
import pytest
import torch
from tests.support.state.engine import prefetched, risks, stored
from tests.worker.hooked import install
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, get_worker_info

from zrun.core.guard import Guard
from zrun.state.components import rng
from zrun.state.data import worker_generators
from zrun.state.loaders import worker_pools
from zrun.state.loaders.loader_workers import OtherLoaders
from zrun.state.loaders.reading import EpochReader
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.training import StepSource, training_of

__all__ = ["install", "risks"]
pytestmark = [pytest.mark.forks, pytest.mark.filterwarnings("ignore:This DataLoader will create")]

LONG = pytest.mark.long
BATCHES = 11
in_module = None


@pytest.fixture(autouse=True)
def warnings(risks, monkeypatch):
    found = []
    monkeypatch.setattr(current_rank(), "warn", found.append)
    worker_pools.get_follower()
    yield found
    gc.collect()


class Jitter:
    def __init__(self):
        self.python = random.Random(1)
        self.legacy = np.random.RandomState(2)
        self.torch = torch.Generator().manual_seed(3)

    def __call__(self):
        return [self.python.gauss(0, 1), self.legacy.randn(), torch.rand((), generator=self.torch).item()]


class Images(Dataset):
    """Draws from every kind of generator that a worker can have."""

    def __init__(self, length=BATCHES, loads=None):
        self.length = length
        self.loads = loads
        self.transforms = [Jitter()]
        self.late = None

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        worker = get_worker_info()
        if self.loads is not None:
            with self.loads.get_lock():
                self.loads.value += 1
        if self.late is None:
            self.late = np.random.Generator(np.random.Philox(worker.seed))
        drawn = [torch.rand(()).item(), random.random(), np.random.rand()]  # noqa: NPY002
        drawn += [self.late.random(), in_module.random()]
        return [index, worker.id, worker.seed, *drawn, *self.transforms[0]()]


def seed_worker(_worker):
    global in_module  # noqa: PLW0603
    in_module = np.random.default_rng(torch.initial_seed())


def loader_of(dataset=None, **options):
    options = {"num_workers": 2, "shuffle": True, "collate_fn": list, "worker_init_fn": seed_worker} | options
    return DataLoader(Images() if dataset is None else dataset, **options)


def seed(value):
    torch.manual_seed(value)
    random.seed(value)


def undisturbed(make, epochs=2, limit=None, make_held_out=None):
    """Plain torch: the loaders of a Session are not followed."""
    training_of(current_rank()).source = StepSource.SESSION
    seed(0)
    loader = make()
    held_out = make_held_out and make_held_out()
    trace = []
    for _ in range(epochs):
        trace += [(batch, torch.rand(()).item()) for batch in islice(prefetched(loader), limit)]
        if held_out is not None:
            trace[-1] += tuple(islice(held_out, 2))
    training_of(current_rank()).source = StepSource.OPTIMIZERS
    return trace


def attempt(make, saved=None, stop=None, epochs=2, limit=BATCHES, make_held_out=None, by_index=True):
    """Train until step `stop`. Returns the steps' batches and draws, and the state there."""
    seed(0 if saved is None else 99)
    loader = make()
    held_out = make_held_out and make_held_out()
    others = OtherLoaders(lambda _: {} if held_out is None else {"held out": held_out})
    reader = EpochReader(Guard("reader", pytest.fail), loader, others)
    step = 0 if saved is None else saved["step"]
    trace = []
    if saved is not None:
        reader.load_state_dict(saved["reader"])
        reader.prepare(step // limit)
        rng.apply(saved["generators"])
    for _ in range(step // limit, epochs):
        reader.begin_epoch()
        batches = prefetched(loader)
        if step % limit:
            reader.replay(batches, by_index=by_index)
            rng.apply(saved["generators"])
        while reader.batches < limit:
            trace.append((reader.read(batches.__next__), torch.rand(()).item()))
            step += 1
            if reader.batches == limit:
                if held_out is not None:
                    trace[-1] += tuple(islice(held_out, 2))
                reader.end_epoch()
            if step == stop:
                return trace, stored({"step": step, "reader": reader.state_dict(), "generators": rng.capture()})
            if not reader.batches:
                break
    return trace, None


def interrupted(make, stops, **options):
    whole = []
    saved = None
    for stop in (*stops, None):
        trace, saved = attempt(make, saved, stop, **options)
        whole += trace
    return whole


@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.long
def test_a_restart_after_every_step_changes_nothing(workers, persistent, risks, warnings):
    make = partial(loader_of, num_workers=workers, persistent_workers=persistent)
    assert interrupted(make, range(1, 2 * BATCHES)) == undisturbed(make)
    assert (risks, warnings) == ([], [])


@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.long
def test_skipped_batches_are_not_loaded_again(persistent, risks):
    loads = multiprocessing.Value("i", 0)
    length = 300
    make = partial(loader_of, Images(length, loads), persistent_workers=persistent)
    expected = undisturbed(make)
    for stop in (length + 200, length + 290):
        _, saved = attempt(make, stop=stop, limit=length)
        loads.value = 0
        rest, _ = attempt(make, saved, limit=length)
        assert rest == expected[stop:]
        assert loads.value <= len(rest) + 3 + 2 * 2  # three are read again, and each worker creates `late` first
    assert risks == []


@pytest.mark.parametrize("stops", [[5], [5, 6, 10], [3, 7]])
@pytest.mark.long
def test_persistent_workers_keep_what_they_drew_for_batches_that_nobody_read(stops, risks, warnings):
    make = partial(loader_of, persistent_workers=True)
    options = {"epochs": 3, "limit": 5, "make_held_out": make}
    assert interrupted(make, stops, **options) == undisturbed(make, **options)
    assert (risks, warnings) == ([], [])


@pytest.mark.long
class RotatingSampler:
    """Each epoch begins one sample later."""

    def __init__(self, length):
        self.order = list(range(length))

    def __iter__(self):
        self.order.append(self.order.pop(0))
        return iter(self.order)


def test_a_resume_between_two_epochs_restores_the_samplers_attributes():
    def make():
        return DataLoader(list(range(BATCHES)), sampler=RotatingSampler(BATCHES), collate_fn=list)

    assert interrupted(make, [BATCHES]) == undisturbed(make)


def test_an_evaluation_loader_keeps_its_own_generator():
    options = {"epochs": 3, "limit": 2, "make_held_out": lambda: loader_of(generator=torch.Generator().manual_seed(4))}
    assert interrupted(loader_of, [3], **options) == undisturbed(loader_of, **options)


@pytest.mark.long
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_workers_that_are_not_forked(method, risks, warnings):
    dataset = Images()
    dataset.transforms = [list]  # torch cannot send a torch.Generator to such a worker
    make = partial(loader_of, dataset, num_workers=1, persistent_workers=True, multiprocessing_context=method)
    assert interrupted(make, [BATCHES + 6]) == undisturbed(make)
    assert (risks, warnings) == ([], [])


def test_batches_pass_through_the_thread_that_pins_memory(monkeypatch, risks):
    threads = set()
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 0)
    monkeypatch.setattr(torch.accelerator, "set_device_index", lambda _: threads.add(threading.get_ident()))
    make = partial(loader_of, pin_memory=True, persistent_workers=True)
    assert interrupted(make, [6, BATCHES, BATCHES + 7]) == undisturbed(make)
    assert threads - {threading.get_ident()}
    assert risks == []


class Unseeded(Dataset):
    def __init__(self):
        self.generator = np.random.default_rng()

    def __len__(self):
        return BATCHES

    def __getitem__(self, _index):
        return self.generator.random()


@pytest.mark.parametrize("stop", [pytest.param(1, marks=LONG), 4, pytest.param(8, marks=LONG)])
def test_a_generator_without_a_seed_continues(stop, risks):
    first = Unseeded()
    expected = undisturbed(partial(loader_of, first))
    _, saved = attempt(partial(loader_of, first), stop=stop)
    assert attempt(partial(loader_of, Unseeded()), saved)[0] == expected[stop:]
    assert risks == []


class Nested(Dataset):
    def __init__(self):
        self.transforms = [Jitter()]

    def __len__(self):
        return BATCHES

    def __getitem__(self, _index):
        return self.transforms[0]()


def test_a_transform_keeps_its_generators_without_workers_too(risks):
    def make():
        return loader_of(Nested(), num_workers=0)

    assert interrupted(make, [7, BATCHES, BATCHES + 5]) == undisturbed(make)
    assert risks == []


class Stream(IterableDataset):
    def __iter__(self):
        order = random.sample(range(100), 6 - get_worker_info().id)
        return ([one, torch.rand(()).item()] for one in order)


@pytest.mark.parametrize("persistent", [False, True])
def test_a_stream_is_read_again_from_the_generators_that_the_epoch_began_with(persistent, risks, warnings):
    make = partial(loader_of, Stream(), shuffle=False, persistent_workers=persistent)
    assert interrupted(make, [6, BATCHES, BATCHES + 6, BATCHES + 8]) == undisturbed(make)
    assert risks == []
    assert ["stream Stream" in text for text in warnings] == [True] * 3 * persistent


class Broken(Images):
    def __getitem__(self, index):
        sample = super().__getitem__(index)
        if index == 2:
            raise KeyError("sample 2")
        return sample


def test_a_batch_that_raises_reaches_the_script_and_its_draws_count(risks):
    def read(batches):
        try:
            return next(batches)
        except KeyError as error:
            return str(error).splitlines()[-1].strip()

    seed(0)
    batches = iter(loader_of(Broken(), shuffle=False))
    expected = [read(batches) for _ in range(BATCHES)]
    assert "sample 2" in expected[2]

    seed(0)
    reader = EpochReader(Guard("reader", pytest.fail), loader := loader_of(Broken(), shuffle=False))
    reader.begin_epoch()
    batches = iter(loader)
    assert [reader.read(partial(read, batches)) for _ in range(7)] == expected[:7]
    saved = {"step": 7, "reader": stored(reader.state_dict()), "generators": rng.capture()}
    rest, _ = attempt(partial(loader_of, Broken(), shuffle=False), saved, epochs=1)
    assert ([batch for batch, _ in rest], risks) == (expected[7:], [])


def test_an_error_of_worker_init_fn_is_not_hidden_by_the_restore():
    def failing(_worker):
        raise OSError("no such file")

    _, saved = attempt(partial(loader_of, persistent_workers=True), stop=7)
    loader = loader_of(persistent_workers=True, worker_init_fn=failing)
    with pytest.raises(OSError, match="no such file"):
        attempt(lambda: loader, saved)
    worker_pools.stop_workers(loader)


@pytest.mark.parametrize("stop", [7, BATCHES])
@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.long
def test_another_number_of_workers_is_reported_if_they_draw(stop, persistent, risks):
    plain = partial(loader_of, range(BATCHES), persistent_workers=persistent)
    _, saved = attempt(plain, stop=stop)
    assert attempt(partial(plain, num_workers=3), saved)[0] == undisturbed(plain)[stop:]
    assert risks == []

    noisy = partial(loader_of, persistent_workers=persistent)
    _, saved = attempt(noisy, stop=stop)
    rest, _ = attempt(partial(noisy, num_workers=3), saved)
    assert [batch[0][0] for batch, _ in rest] == [batch[0][0] for batch, _ in undisturbed(noisy)[stop:]]
    assert risks[0][0] == "inexact-resume"
    assert "num_workers has changed from 2 to 3" in risks[0][1]


def test_a_rank_does_not_take_the_generators_of_another(warnings):
    make = partial(loader_of, persistent_workers=True)
    _, saved = attempt(make, stop=BATCHES)
    current_rank().world_size = 2
    (first, _), *_ = attempt(make, saved)[0]
    assert first[0][3] != undisturbed(make)[BATCHES][0][0][3]
    assert ["start again" in text for text in warnings] == [True]


def test_batches_out_of_order_are_reported(risks):
    make = partial(loader_of, in_order=False)
    assert len(interrupted(make, [7])) == 2 * BATCHES
    assert "in_order=False" in risks[0][1]


class Counting(Images):
    count = 0

    def __getitem__(self, index):
        self.count += 1
        return self.count


def test_other_state_in_a_worker_is_reported(risks):
    interrupted(partial(loader_of, Counting()), [9])
    assert [code for code, _ in risks] == ["batch-differs"]


def test_a_generator_that_has_gone_is_reported(risks):
    make = partial(loader_of, persistent_workers=True)
    _, saved = attempt(make, stop=BATCHES)
    attempt(partial(make, range(BATCHES)), saved)
    assert [code for code, _ in risks] == ["inexact-resume"]
    assert "does not exist any more" in risks[0][1]


def test_persistent_workers_of_an_unknown_loader_are_reported(risks):
    reader = EpochReader(Guard("reader", pytest.fail), None)
    in_callback = loader_of(persistent_workers=True)
    next(iter(in_callback))
    reader.load_state_dict(stored(reader.state_dict()))
    assert risks == []
    reader.prepare(0)
    assert [(code, "load Images" in what) for code, what in risks] == [("inexact-resume", True)]


def test_an_error_in_a_report_leaves_the_batches_alone(monkeypatch, risks):
    expected = undisturbed(loader_of)
    monkeypatch.setattr(worker_generators, "read", lambda _: 1 / 0)
    assert interrupted(loader_of, [7]) == expected
    assert {(code, "ZeroDivisionError" in what) for code, what in risks} == {("inexact-resume", True)}


def test_too_many_generators_are_reported_and_the_batches_read_again(risks):
    def make():
        return loader_of(ConcatDataset([Nested() for _ in range(50)]), sampler=range(BATCHES), shuffle=False)

    assert interrupted(make, [9]) == undisturbed(make)
    assert {(code, "more than 128" in what) for code, what in risks} == {("inexact-resume", True)}


@pytest.mark.disables_hooks
def test_too_many_generators_are_reported_without_workers_too(risks):
    def make():
        datasets = ConcatDataset([Nested() for _ in range(50)])
        return loader_of(datasets, sampler=range(BATCHES), shuffle=False, num_workers=0)

    expected = undisturbed(make)
    assert risks == []

    assert interrupted(make, [BATCHES]) != expected
    assert ("inexact-resume", True) in {(code, "more than 128" in what) for code, what in risks}


def test_an_error_in_the_rank_leaves_the_batches_alone(monkeypatch, risks, warnings):
    expected = undisturbed(loader_of)
    monkeypatch.setattr(worker_pools.get_follower().guard, "disabled", False)  # to have it reset
    monkeypatch.setattr(worker_pools.Pool, "requested", lambda *_: 1 / 0)
    assert interrupted(loader_of, [7]) == expected
    assert (risks, ["ZeroDivisionError" in text for text in warnings]) == ([], [True])


@pytest.mark.parametrize(("persistent", "stop"), [(False, 7), (False, BATCHES + 7), (True, 7), (True, BATCHES + 7)])
def test_the_state_of_an_earlier_release_resumes_as_it_did(persistent, stop, warnings):
    make = partial(loader_of, persistent_workers=persistent)
    _, saved = attempt(make, stop=stop)
    saved["reader"] = {key: saved["reader"][key] for key in ("batches", "own", "start", "recent", "digest")}
    rest, _ = attempt(make, saved)
    expected = undisturbed(make)[stop:]
    lost = persistent and stop > BATCHES
    assert [(batch[0][0], draw) for batch, draw in rest] == [(batch[0][0], draw) for batch, draw in expected]
    assert (rest != expected, len(warnings)) == (lost, lost)


def test_following_keeps_no_worker_alive():
    gc.collect()
    before = set(multiprocessing.active_children())
    attempt(partial(loader_of, persistent_workers=True), stop=3)
    assert set(multiprocessing.active_children()) <= before


def test_reporting_workers_outlast_a_schedulers_sigterm(install):
    install(current_rank(), "loader-signals")
    loader = loader_of()
    EpochReader(Guard("reader", pytest.fail), loader).begin_epoch()
    batches = iter(loader)
    assert worker_pools.get_follower().pool_of(batches) is not None

    pids = [str(worker.pid) for worker in batches._workers]
    subprocess.run(["sh", "-c", 'kill "$@"', "-", *pids], check=True)
    assert len(list(batches)) == BATCHES
