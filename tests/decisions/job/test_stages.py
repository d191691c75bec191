"""A shell script's line may only prepare data or evaluate, so zrun intervenes only from its first step."""

import pytest
from tests.decisions.playbook import After, Playbook, fails, heard, killed, spec_of, submitted, suspects

from zrun.decisions.transitions import TRAINING
from zrun.spec.job import Restart, Torchrun


def launched(*, is_stage=True, step=0, policy="auto"):
    torchrun = Torchrun(taken_over=is_stage, is_stage=is_stage)
    play = Playbook(spec_of(once_per_node=True, torchrun=torchrun, restart=Restart(policy=policy)))
    return play.given(submitted(play.spec), heard("a"), heard("a", "running", 1, step=step))


@pytest.mark.parametrize(
    ("settings", "attempts"), [({}, 1), ({"step": 3}, 2), ({"is_stage": False}, 2), ({"policy": "on-failure"}, 2)]
)
def test_it_is_restarted_only_after_a_step_or_on_request(settings, attempts):
    play = fails(launched(**settings), 1, killed(0, step=None, phase="setup"))
    assert play.given(After(5.0)).job.attempt == attempts


@pytest.mark.parametrize(("step", "goes_on"), [(0, True), (3, False)])
def test_long_work_is_ended_only_after_a_step(step, goes_on):
    play = launched(step=step).given(suspects(1, 0, busy=True), After(10 * 3600.0))
    assert (play.job.stage in TRAINING) is goes_on
