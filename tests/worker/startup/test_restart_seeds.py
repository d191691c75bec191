"""Attempts draw new numbers until one has run a backward pass. The attempts run in this process."""

import random
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install
from torch.utils.data import DataLoader

from zrun.core import env
from zrun.watch.steps.training import training_of
from zrun.worker.startup import resume_seeds, seeds
from zrun.worker.startup.restart_seeds import RestartSeeds

__all__ = ["install", "start"]


@pytest.fixture
def begin(start, monkeypatch):
    """Begin an attempt of an unseeded script."""
    monkeypatch.setenv(env.JOB, "toy-0001")
    monkeypatch.setenv(env.START_SEED, "")
    monkeypatch.setattr(seeds, "_on_api_use", [])
    monkeypatch.setattr(seeds, "_on_first_group", [])
    monkeypatch.setattr(resume_seeds.ResumeSeeds, "install", lambda _: None)
    installed = []
    original = RestartSeeds.install
    monkeypatch.setattr(RestartSeeds, "install", lambda self: installed.append(self) or original(self))

    def kill():
        while installed:
            if (hooks := installed.pop()._hooks) is not None:
                hooks.remove()

    def begin(number, **settings):
        kill()
        attempt = start(number, **{"has_own_seed": True, **settings})
        Path("script.py").write_text("import torch")
        seeds.seed_script(attempt.rank, ["script.py"])
        return attempt

    yield begin
    kill()


def draw():
    return random.random(), np.random.rand(), torch.rand(1).item()  # noqa: NPY002 - the global one is the subject


def all_differ(draws):
    return len({number for numbers in draws for number in numbers}) == 3 * len(draws)


def test_each_attempt_of_a_sampling_script_draws_new_numbers(begin):
    assert all_differ([begin(number) and draw() for number in (1, 2, 3)])


@pytest.mark.parametrize("first_to_train", [1, 3])
@pytest.mark.parametrize("has_optimizer", [True, False])
def test_the_first_attempt_with_a_backward_pass_decides_the_seed(begin, first_to_train, has_optimizer):
    for number in range(1, first_to_train + 1):
        attempt = begin(number)
    split = draw()
    if not has_optimizer:
        attempt.optimizers.clear()
    attempt.train()
    assert [begin(first_to_train + later) and draw() for later in (1, 2)] == [split, split]


class PythonShuffle:
    def __iter__(self):
        yield from random.sample(range(40), 40)


def sample_with_loader(**options):
    """Return the set-up's numbers, the orders of a peek and of a pass, and what is drawn for the first batch."""
    set_up = draw()
    loader = DataLoader(range(40), 4, **options)
    orders = [next(iter(loader)).tolist()]
    samples = []
    for batch in loader:
        orders.append(batch.tolist())
        samples.append(draw())
    return set_up, orders, samples[0]


@pytest.mark.parametrize("options", [{"shuffle": True}, {"sampler": PythonShuffle()}])
def test_a_loaders_order_stays_while_the_samples_are_new(begin, options):
    set_ups, orders, samples = zip(*(begin(n) and sample_with_loader(**options) for n in (1, 2, 3)), strict=True)
    assert set_ups[0] == set_ups[1] == set_ups[2]
    assert orders[0] == orders[1] == orders[2]
    assert all_differ(samples)


def test_a_split_that_follows_a_pass_stays_once_the_script_has_trained(begin):
    begin(1)
    sample_with_loader(shuffle=True)
    second = begin(2)
    trained_on = sample_with_loader(shuffle=True)
    second.train()
    begin(3)
    assert sample_with_loader(shuffle=True) == trained_on


@pytest.mark.parametrize("owner", ["script", "framework"])
def test_the_scripts_own_seed_and_a_frameworks_passes_are_left_alone(begin, owner):
    def run(number):
        attempt = begin(number)
        if owner == "script":
            for seed in (random.seed, np.random.seed, torch.manual_seed):
                seed(0)
        else:
            training_of(attempt.rank).is_in_fit = True
        return sample_with_loader(shuffle=True)

    assert run(1) == run(2)


@pytest.mark.parametrize("settings", [{"seed": 7}, {"disable_hooks": ["restart-seeds"]}])
def test_a_chosen_seed_and_the_switch_keep_the_numbers(begin, settings):
    assert (begin(1, **settings) and draw()) == (begin(2, **settings) and draw())


def test_a_run_of_an_earlier_release_keeps_its_seed(begin):
    first = begin(1, disable_hooks=["restart-seeds"]) and draw()
    assert not Path("run/seeds").exists()
    assert (begin(2) and draw()) == first
