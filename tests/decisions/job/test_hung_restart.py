"""`zrun restart` skips its save in a hang, and only there."""

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import After, asks, heard, running, spec_of, started, suspects, verified
from tests.support.decisions.hangs import F, Watch, row
from tests.support.decisions.stalls import StallingJob

from zrun.core.ipc.heartbeat import Phase
from zrun.decisions.hang.earlier_stalls import ended_without_proof
from zrun.decisions.job.hung_restart import SKIP_SAVE
from zrun.decisions.job.state import BudgetUsage
from zrun.decisions.views.goodput import time_by_cause
from zrun.spec.job import Restart, Watchdog
from zrun.wire.order import End

PATIENT = Watchdog(patience_s=600.0)


def restarted(kind, phase=Phase.STEP, lasts_s=60.0, watchdog=None, loop="trainer"):
    job = StallingJob(loop, watchdog=watchdog).train(600.0)
    outcome = job.stall(kind, phase, lasts_s=lasts_s, goes_on=False)
    job.play.given(asks("restart"))
    return job, " ".join(" ".join(outcome.lines).split())


def ending(job):
    return job.nodes["a"].order.ending


@pytest.mark.parametrize(
    ("kind", "phase"), [("busy", Phase.STEP), ("blocked", Phase.STEP), ("server", Phase.STEP), ("idle", Phase.SAVE)]
)
def test_a_job_that_may_reach_its_save_gets_the_time_for_it(kind, phase):
    job, console = restarted(kind, phase)
    assert ending(job.play.given(After(100.0)).job).how is End.SAVE
    assert "does so now" not in console


@pytest.mark.parametrize("kind", ["requests", "server", "child"])
def test_so_does_one_that_waits_on_purpose_under_a_set_patience(kind):
    job, console = restarted(kind, watchdog=PATIENT)
    assert ending(job.play.given(After(100.0)).job).how is End.SAVE
    assert "does so now" not in console


def test_a_healthy_job_that_is_a_suspect_for_a_moment_saves():
    job, _ = restarted("idle", lasts_s=5.0)
    assert job.job.open_incident.suspicion
    job.play.given(After(2.0), suspects(1, cleared=True), After(100.0))
    assert ending(job.job).how is End.SAVE


def test_a_hang_that_has_only_just_begun_is_ended_after_ten_seconds():
    job, _ = restarted("idle", lasts_s=5.0, watchdog=PATIENT)
    assert ending(job.play.given(After(4.0)).job).how is End.SAVE
    assert ending(job.play.given(After(3.0)).job).how is End.KILL


@pytest.mark.parametrize("watchdog", [None, PATIENT, Watchdog(on_hang="notify")])
@pytest.mark.parametrize("phase", [Phase.STEP, Phase.EVAL])
@pytest.mark.parametrize("kind", ["idle", "kernel", "link", "locked"])
def test_a_hang_is_ended_at_once_and_as_after_a_fault(kind, phase, watchdog):
    job, console = restarted(kind, phase, watchdog=watchdog)
    assert (ending(job.job).how, ending(job.job).keep) == (End.KILL, True)
    assert "does so now" in console or "restarts the job now" in console


def test_the_incident_gets_its_cost_and_changes_no_later_decision():
    stalled, _ = restarted("idle")
    stalled.play.given(After(2.0), heard("a", "idle", 1, step=1500), After(8.0))
    job = stalled.play.given(heard("a", "running", 2), started(2, 750)).done()
    [incident] = job.incidents
    assert (job.attempts[0].outcome, job.attempts[0].incident, incident.steps_lost) == ("fault", 1, 750)
    assert incident.recovered_s == pytest.approx(incident.stood_s + 10, abs=1)
    spent = time_by_cause(job, stalled.play.now)
    assert (spent["hang"], spent["down"]) == pytest.approx((60, 2), abs=2)
    assert (job.spent, ended_without_proof(job), job.timers) == (BudgetUsage(), [], {})


def test_a_script_that_saves_on_sigterm_gets_it_and_the_time_for_its_save():
    job, _ = restarted("idle", watchdog=PATIENT, loop="plain")
    assert ending(job.play.given(After(3.0)).job).how is End.SAVE
    saving = replace(job.job.open_incident.suspected, busy=True, may_skip_save=False)
    assert ending(job.play.given(saving, After(100.0)).job).how is End.SAVE


def test_a_script_whose_handler_only_sets_a_flag_is_ended_after_ten_seconds():
    job, _ = restarted("idle", watchdog=PATIENT, loop="plain")
    assert ending(job.play.given(After(9.0)).job).how is End.SAVE
    assert ending(job.play.given(After(2.0)).job).how is End.KILL


@pytest.mark.parametrize(("lasts_s", "outcome"), [(60.0, "fault"), (5.0, "stopped")])
def test_a_hang_that_sigterm_ends_is_an_incident_but_a_short_pause_is_not(lasts_s, outcome):
    stalled, _ = restarted("idle", lasts_s=lasts_s, loop="plain")
    stalled.play.given(After(2.0), heard("a", "idle", 1, step=1500), After(8.0))
    job = stalled.play.given(heard("a", "running", 2), started(2, 750)).done()
    assert (job.attempts[0].outcome, job.attempts[1].requested_attempt) == (outcome, 2)
    assert (job.spent, ended_without_proof(job)) == (BudgetUsage(), [])
    assert SKIP_SAVE not in job.timers


def test_a_job_without_restarts_restarts_on_request():
    play = running(spec_of(restart=Restart(max_restarts=0), watchdog=Watchdog(on_hang="notify")))
    play.given(verified(1, 60), replace(suspects(1, provable=True), may_skip_save=True), asks("restart"))
    assert ending(play.job).how is End.KILL
    assert play.given(heard("a", "idle", 1)).done().attempt == 2


def test_a_stop_after_that_request_stops_the_job():
    stalled, _ = restarted("idle")
    assert stalled.play.given(asks("stop"), heard("a", "idle", 1), After(600.0)).done().state == "STOPPED"


@pytest.mark.parametrize(
    ("rows", "is_outside"),
    [
        ([row(0, 50.0, phase=Phase.SAVE, is_in_meeting=True), row(1, 50.0)], True),
        ([row(0, 50.0, is_in_meeting=True), row(1, 50.0, F.AT_WORK)], False),
        ([row(0, 50.0, phase=Phase.SAVE), row(1, 50.0)], False),
    ],
)
def test_a_save_counts_unless_it_waits_for_the_suspect(rows, is_outside):
    assert Watch(ranks=2).named(rows).may_skip_save is is_outside


@pytest.mark.parametrize("command", ["restart", "stop"])
def test_the_wait_for_a_save_during_a_suspicion_counts_once(command):
    play = running().given(After(100.0), verified(1, 100), After(2.0), suspects(1, blind_s=2.0, busy=True), After(8.0))
    play.given(asks(command), After(60.0))
    for events in ([], [heard("a", "idle", 1, step=100)]):
        spent = time_by_cause(play.given(*events).job, play.now)
        waited_s = spent["down" if command == "restart" else "stop"]
        assert (spent["train"], spent["hang"], waited_s) == pytest.approx((100, 10, 60), abs=0.1)
