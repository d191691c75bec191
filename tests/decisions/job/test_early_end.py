"""A resumed job that succeeds below a step which it had passed."""

import pytest
from tests.decisions.playbook import After, asks, committed, fails, goes_on, heard, killed, running, verified

from zrun.decisions.events import ScriptSaved
from zrun.wire.report import ScriptSave


def killed_after_step_55(saved_step=30):
    play = running().given(ScriptSaved(1, ScriptSave(saved_step, "/out/last.pt")))
    return fails(play, 1, killed(1, step=56), step=55).given(After(5))


def final_reason(play, step):
    job = play.given(heard("a", "finished", 2, step=step)).done()
    assert job.state == "SUCCEEDED"
    return job.reason


def test_the_verdict_names_both_steps():
    reason = final_reason(goes_on(killed_after_step_55(), 2, resumed=30), 40)
    assert "warning: the job had passed step 55, but attempt 2 ended at step 40" in reason


@pytest.mark.parametrize(("resumed", "step"), [(30, 55), (30, 130), (0, 40)], ids=["same", "beyond", "unseen-resume"])
def test_other_ends_get_no_warning(resumed, step):
    assert "warning" not in final_reason(goes_on(killed_after_step_55(), 2, resumed), step)


@pytest.mark.parametrize(("saved_step", "warns"), [(30, True), (55, False)])
def test_a_restart_without_a_step_ends_at_the_last_save(saved_step, warns):
    play = killed_after_step_55(saved_step).given(heard("a", "running", 2))
    assert ("attempt 2 took no step" in final_reason(play, 0)) == warns


def test_steps_that_the_user_has_rolled_back_do_not_count():
    play = running().given(committed(1, 30), verified(1, 55), asks("stop"), heard("a", "idle", 1, step=55))
    play.given(asks("resume", step=30), heard("a", "idle", 1, step=55))
    assert "warning" not in final_reason(goes_on(play, 2, resumed=30), 40)
