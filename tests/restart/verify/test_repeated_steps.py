"""A plain script's resume is verified only if its repeated steps have the loss and the random numbers of before."""

import random
import shutil

import pytest
import torch
from tests.support.restart.resumed_state import results
from tests.support.restart.verification import start
from tests.worker.hooked import install
from torch.utils.data import DataLoader

from zrun.restart.verify import loop_measures

__all__ = ["install", "start"]
VERIFIED = (["optimizer", "data"], [])
NOT_CHECKED = (["optimizer"], [])


def train(attempt, steps, scale=lambda: 1.0):
    for _ in range(steps):
        attempt.train(scale=scale())
    return attempt


def noise():
    return 1 + 1e-5 * torch.rand(())


def test_a_loop_without_a_loader_is_verified_by_its_loss(start):
    start(1).train(3).save().train()
    assert results(start(2).load().train(4)) == VERIFIED


def test_state_that_the_script_does_not_save_shows_in_the_loss(start):
    start(1).train(3).save().train(3, scale=2.0)
    assert results(start(2).load().train(3)) == (["optimizer"], ["step 4 has another loss than before"])


@pytest.mark.parametrize("draw", [noise, lambda: 1 + 1e-5 * random.random()], ids=["torch", "python"])
@pytest.mark.parametrize("restores", [True, False])
def test_a_generator_that_the_steps_draw_from_must_be_restored(start, draw, restores):
    first = train(start(1), 3, draw).save()
    states = torch.get_rng_state(), random.getstate()
    train(first, 3, lambda: 1 + 10 * (draw() - 1))
    second = start(2).load()
    if restores:
        torch.set_rng_state(states[0])
        random.setstate(states[1])
    wrong = (["optimizer"], ["step 4 drew other random numbers than before"])
    assert results(train(second, 3, lambda: 1 + 10 * (draw() - 1))) == (VERIFIED if restores else wrong)


def test_random_numbers_without_an_effect_are_no_risk(start):
    def unused():
        return 1.0 + 0 * torch.rand(())

    train(start(1).train(3).save(), 3, unused)
    assert results(train(start(2).load(), 3, unused)) == VERIFIED


def test_neither_rounding_nor_the_seed_that_a_loader_draws_is_a_risk(start):
    def epoch(attempt, rounding):
        for _ in DataLoader(range(3)):
            attempt.train(scale=1 + rounding)
        return attempt

    epoch(epoch(start(1), 0).save(), 0)
    assert results(epoch(start(2).load(), 1e-5)) == VERIFIED


def test_one_step_with_a_similar_loss_does_not_verify_its_random_numbers(start):
    start(1).train(3).save().train()
    assert results(start(2).load().train(scale=1 + 1e-5)) == NOT_CHECKED


def test_a_trial_backward_pass_in_the_set_up_is_no_difference(start):
    start(1).train(3).save().train(3)
    second = start(2).load()
    second.model(torch.zeros(20)).sum().backward()
    second.model.zero_grad()
    assert results(second.train(3)) == VERIFIED


def test_optimizers_that_take_turns_are_compared_at_the_same_update(start):
    def take_turns(attempt, steps):
        for _ in range(steps):
            for number, optimizer in enumerate(attempt.optimizers):
                (attempt.model(torch.ones(20)).square().sum() + number).backward()
                optimizer.step()
                attempt.model.zero_grad()
        return attempt

    def split(attempt):
        attempt.optimizers = [torch.optim.SGD(layer.parameters(), lr=0.001) for layer in attempt.model]
        return attempt

    take_turns(take_turns(split(start(1)), 3).save(), 3)
    assert results(take_turns(split(start(2)).load(), 3)) == VERIFIED


def test_a_run_of_a_release_without_these_records_is_not_checked(start, tmp_path):
    start(1).train(3).save().train(3)
    shutil.rmtree(tmp_path / "run" / "audit" / "steps-of-attempt-1")
    assert results(start(2).load().train(3, scale=2.0)) == NOT_CHECKED


def test_only_the_three_steps_after_a_save_are_measured(start, monkeypatch):
    measured = []
    monkeypatch.setattr(
        loop_measures, "latest_loss", lambda: measured.append(first.rank.heartbeat.completed_step() + 1)
    )
    first = start(1)
    first.train(5).save().train(20)
    assert measured == [6, 7, 8]
