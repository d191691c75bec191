"""The retry after an exception saves a step that all ranks finish, and that save never becomes the job's cause."""

import pytest
from tests.decisions.playbook import After, fails, goes_on, killed, raised, running, suspects

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.transitions import Stage

ERROR = raised(1, boundary=60)
IN_SAVE = {"step": 60, "phase": "save", "completed_step": 60}


def stopped(rank, **place):
    return Failure(rank, "a", FailureKind.ENDED_BY_US, 2.0, **({"phase": "step"} | place))


def save_at(play):
    return play.job.nodes["a"].order.run.save_at


@pytest.mark.parametrize(
    ("failures", "step"),
    [
        ([ERROR], 60),
        ([ERROR, stopped(0, step=61)], 60),
        ([ERROR, stopped(0, step=62)], 60),
        ([ERROR, stopped(0, step=60, phase="eval", completed_step=60)], 60),
        ([ERROR, stopped(0, step=60)], 59),
        ([ERROR, raised(0, "RuntimeError", message="Connection closed by peer", at=2.0, step=60, boundary=56)], 56),
        ([killed(1)], None),
    ],
)
def test_the_retry_saves_the_last_step_that_every_rank_has_finished(failures, step):
    assert save_at(fails(running(), 1, *failures, step=59)) == step


def hangs_in_save(play):
    play.given(suspects(2, 0, provable=True), After(4))
    return fails(play, 2, stopped(0, step=60), stopped(1, **IN_SAVE), step=59)


def dies_in_save(play):
    return fails(play, 2, killed(1, **IN_SAVE), step=59)


def retry():
    return goes_on(fails(running(), 1, ERROR, step=60), 2, resumed=50)


@pytest.mark.parametrize("fault", [hangs_in_save, dies_in_save])
def test_after_a_fault_in_that_save_the_job_fails_with_the_scripts_error(fault):
    play = fault(retry())
    assert "zrun's own save of step 60" in play.job.incidents[-1].decision
    assert (play.job.attempt, save_at(play), play.job.spent.restarts) == (3, None, 1)
    fails(goes_on(play, 3, resumed=50), 3, ERROR, step=60)
    assert play.job.stage is Stage.FAILED
    assert "ValueError" in play.job.reason
    assert "the same failure twice" in play.job.reason


def test_an_error_after_that_save_is_the_scripts_even_if_a_peer_is_still_saving():
    play = fails(retry(), 2, raised(1, "KeyError", boundary=60), stopped(0, **IN_SAVE), step=59)
    assert "own save" not in play.job.incidents[-1].decision


def test_an_error_that_recurs_in_the_scripts_own_save_is_not_taken_for_that_save():
    error = raised(1, boundary=60, phase="save", completed_step=60)
    play = goes_on(fails(running(), 1, error, step=60), 2, resumed=50)
    assert fails(play, 2, error, step=60).job.stage is Stage.FAILED
