"""A time limit, in virtual time, for a loop whose saves are minutes or hours apart."""

import re

import pytest
from msgspec import structs
from tests.decisions.playbook import (
    After,
    asks,
    committed,
    fails,
    goes_on,
    heard,
    killed,
    running,
    spec_of,
    suspects,
    verified,
)

from zrun.decisions.events import ScriptSaved
from zrun.decisions.views.goodput import time_by_cause
from zrun.render.slurm_allocation import check_time, derive_directives
from zrun.spec.job import Preempt
from zrun.wire.order import End
from zrun.wire.report import ScriptSave

HOUR = 3600.0
INTERVALS = [900.0, 1500.0, HOUR, 6 * HOUR]


def saved(step, interval_s, **terms):
    return ScriptSaved(1, ScriptSave(step, f"/out/step-{step}", next_s=interval_s, **terms))


def warned(interval_s, since_s, grace_s=600.0, **terms):
    """Slurm's warning comes `since_s` after a save."""
    play = running(spec_of(preempt=Preempt(grace_s=grace_s)))
    play.given(After(interval_s), saved(500, interval_s, **terms), After(since_s))
    return play.given(asks("preempt"), asks("preempt", killed_in_s=grace_s + 90))


def ending(play):
    return play.job.nodes["a"].order.ending


def final_reason(play):
    job = play.given(heard("a", "idle", 1)).done()
    assert job.state == "PREEMPTED"
    return job.reason


@pytest.mark.parametrize("interval_s", INTERVALS[1:])
@pytest.mark.parametrize(("due_in_s", "hold_s"), [(-30, 300), (10, 300), (230, 300), (290, 0), (800, 0)])
def test_the_default_grace_waits_for_a_save_that_is_due_within_minutes(interval_s, due_in_s, hold_s):
    assert ending(warned(interval_s, interval_s - due_in_s)).hold_s == hold_s


@pytest.mark.parametrize("interval_s", INTERVALS)
@pytest.mark.parametrize("elapsed", [0.0, 0.5, 0.99])
@pytest.mark.parametrize("drift", [1.0, 1.04])
def test_with_the_advised_grace_the_job_ends_right_after_a_save(interval_s, elapsed, drift):
    grace_s = 60.0 * int(re.search(r"preempt.grace=(\d+)m", final_reason(warned(interval_s, interval_s / 2)))[1])
    assert grace_s < 1.05 * interval_s + 480

    interval_s *= drift
    due_in_s = (1 - elapsed) * interval_s
    play = warned(interval_s, elapsed * interval_s, grace_s).given(After(due_in_s))
    assert ending(play).how is End.SAVE
    assert due_in_s < ending(play).hold_s < grace_s
    assert ending(play.given(verified(1, 1000), saved(1000, interval_s))).hold_s == 0
    assert final_reason(play).endswith("step 1000; steps lost since then: 0")
    assert time_by_cause(play.job, play.now).get("stop", 0) < 1


def test_the_advice_agrees_with_zruns_batch_script():
    reason = final_reason(warned(HOUR, HOUR / 2))
    assert "discards 30m 00s of training" in reason
    limit, grace, signal = map(int, re.search(r"over (\d+) minutes.*=(\d+)m.*@(\d+)", reason).groups())
    spec = spec_of(preempt=Preempt(grace_s=60.0 * grace))
    assert f"B:USR1@{signal}" in [value for _, value, _ in derive_directives(spec, {}, no_kill=False)]
    check_time(spec, str(limit + 1))


@pytest.mark.parametrize(
    "make",
    [
        lambda: warned(HOUR, 100),
        lambda: warned(HOUR, 2 * HOUR),
        lambda: warned(20 * HOUR, HOUR),
        lambda: warned(HOUR, 1800, resumable=False, is_export=True, lacks="the optimizer's state"),
        lambda: warned(HOUR, 1800).given(committed(1, 750)),
        lambda: running().given(saved(500, HOUR), After(1800), asks("preempt")),
    ],
    ids=["small-loss", "overdue", "beyond-slurm", "export", "zrun-has-saved", "no-time-limit"],
)
def test_no_grace_is_advised_where_it_would_not_help(make):
    assert "preempt.grace" not in final_reason(make())


@pytest.mark.parametrize(("resumed", "hold_s"), [(500, 300), (0, 0)])
def test_the_first_save_after_a_resume_is_awaited_too(resumed, hold_s):
    play = fails(running().given(saved(500, HOUR), After(900)), 1, killed(1, step=620), step=619)
    goes_on(play.given(After(5)), 2, resumed).given(After(HOUR - 100), asks("preempt"))
    assert ending(play).hold_s == hold_s


@pytest.mark.parametrize(("killed_in_s", "hold_s"), [(1000, 3700), (30, 0)])
def test_an_earlier_deadline_shortens_the_wait(killed_in_s, hold_s):
    play = warned(HOUR, 0, 4200).given(After(3000), asks("preempt", killed_in_s=killed_in_s))
    assert ending(play).hold_s == pytest.approx(hold_s, abs=1)


def test_a_pause_in_the_scripts_code_gets_its_usual_patience_during_the_wait():
    play = warned(HOUR, 0, 4200).given(structs.replace(suspects(1), own_code=True))
    assert ending(play.given(After(300))).how is End.SAVE
    assert ending(play.given(After(1800))).how is End.KILL


@pytest.mark.parametrize(("have_both_finished", "state"), [(True, "SUCCEEDED"), (False, "PREEMPTED")])
def test_a_script_that_finishes_during_the_wait_has_succeeded(have_both_finished, state):
    play = running(spec_of(nodes=2), "ab").given(saved(20, 40.0), asks("preempt"), saved(25, 0.0))
    assert ending(play).hold_s, "the final save has released the signal"
    play.given(heard("a", "idle", 1, finished_unasked=True), heard("b", "idle", 1, finished_unasked=have_both_finished))
    assert play.done().state == state
