"""An evaluation that enters eval mode for each batch reads its first batch before that. It is not the next step's."""

import pytest
import torch
from tests.support.restart.resumed_state import results
from tests.support.restart.verification import start
from tests.worker.hooked import install
from torch.utils.data import DataLoader

from zrun.core.ipc.heartbeat import Phase

__all__ = ["install", "start"]

FIRST = list(range(6))
SECOND = [4, 2, 0, 5, 3, 1]


def train(attempt, order):
    for batch in DataLoader(range(6), 2, sampler=order):
        attempt.rank.enter_phase(Phase.STEP)
        attempt.train(scale=batch.sum() / 10)
    return attempt


def evaluate(attempt, batch_size=2):
    for batch in DataLoader(range(6), batch_size):
        attempt.rank.enter_phase(Phase.EVAL)  # as model.eval() does
        with torch.no_grad():
            attempt.model(batch.sum() * torch.ones(20))
    return attempt


@pytest.mark.parametrize("batch_size", [2, 6])
def test_a_right_resume_has_no_risk(start, batch_size):
    train(evaluate(train(start(1), FIRST).save(), batch_size), SECOND)
    parts, risks = results(train(start(2).load(), SECOND))
    assert ("data" in parts, risks) == (True, [])


def test_a_wrong_order_is_still_reported(start):
    first = evaluate(train(start(1), FIRST).save())
    first.rank.enter_phase(Phase.STEP)
    train(first, SECOND)
    assert results(train(start(2).load(), FIRST))[1] == ["step 4 got other samples than before"]


def test_a_batch_that_was_trained_on_stays_with_its_step(start):
    attempt = start(1)
    batches = iter(DataLoader(range(6), 2))
    attempt.train(scale=next(batches).sum())
    with torch.no_grad():
        next(batches)
    assert attempt.rank.batch_record.read().used_in(1) == ["0", "1"]


def test_a_batch_that_is_read_before_an_evaluation_stays_with_its_step(start):
    attempt = start(1)
    next(iter(DataLoader(range(6), 2, sampler=SECOND)))
    assert evaluate(attempt).rank.batch_record.read().used_in(1)[:2] == ["4", "2"]
