"""A load that follows a few real steps is a resume. Training on without one is not."""

from pathlib import Path

import pytest
import torch
from tests.support.restart.handover import parse
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.restart.script_saves import hooks, restart_args

__all__ = ["install", "parse", "start"]
NOT_RESUMED = ([], [], ["checkpoint-not-resumed"])


@pytest.fixture(autouse=True)
def first_attempt(start):
    start(1).train(8).save().train(2)


def test_a_load_after_a_warm_up_is_verified_and_continues_the_count(start):
    second = start(2).train(3).load().train(4).save()
    assert second.outcome == ([8], [True], [])
    assert second.rank.heartbeat.completed_step() == 12
    assert not Path("run/preserved").exists()
    assert start(3).train(3).load().train().outcome == ([12], [True], [])


def test_a_filled_option_is_not_refused_during_a_warm_up(start, parse):
    second = start(2)
    path = parse(("--resume", {}))
    assert second.train(3).load(path).train().outcome == ([8], [True], [])


def test_a_checkpoint_may_be_read_before_the_warm_up_and_applied_after_it(start, parse):
    second = start(2)
    weights = torch.load(parse(("--resume", {})))
    second.train(3).model.load_state_dict(weights)
    assert second.train().outcome == ([8], [True], [])


def test_one_that_is_never_applied_ends_the_job_before_it_is_overwritten(start, parse):
    second = start(2)
    torch.load(parse(("--resume", {})))
    before = Path("last.pt").read_bytes()
    with pytest.raises(ResumeRiskError, match="4 of 4 tensors"):
        second.train(3).save()
    with hooks.current().paused():
        assert Path("last.pt").read_bytes() == before


def test_a_load_that_no_step_follows_is_a_resume(start):
    second = start(2).train(3).load()
    assert hooks.refusal(None) is None
    assert second.outcome == ([8], [True], [])


def test_a_start_from_the_beginning_is_reported_at_the_first_save(start):
    second = start(2).train(3)
    assert second.outcome == ([], [], [])
    assert second.save().outcome == NOT_RESUMED
    assert Path("run/preserved/attempt-1/last.pt").exists()


def test_or_after_more_steps_than_a_warm_up_has(start):
    assert start(2).train(26).outcome == NOT_RESUMED


def test_or_at_the_end_of_the_script(start):
    second = start(2).train(3)
    assert hooks.refusal(None) is None
    assert second.outcome == NOT_RESUMED


def test_a_late_read_that_changes_no_weights_is_no_resume(start):
    second = start(2).train(3)
    torch.load("last.pt")
    assert second.train(2).save().outcome == NOT_RESUMED
    assert Path("run/preserved/attempt-1/last.pt").exists()


def test_a_refusal_that_the_script_catches_is_raised_again(start, parse):
    start(2).load().train(2).save_all().train(2)  # an export would get no further try
    second = start(3)
    parse(("--resume", {}))
    with pytest.raises(ResumeRiskError):
        second.train(2).save()
    with pytest.raises(ResumeRiskError, match="without reading"):
        second.train()


@pytest.mark.parametrize("warm_up", [0, 3])
def test_with_the_users_arguments_other_weights_are_only_a_risk(start, warm_up):
    second = start(2, restart_args=["{checkpoint}"])
    (path,) = restart_args.extra_arguments(second.rank)
    second.train(warm_up).load(path, without="bias").train(2).save()
    assert second.outcome[1:] == ([False], ["weights-differ"])
