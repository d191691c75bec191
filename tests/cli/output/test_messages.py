"""A message gives the cause in its first line and the details in rows, and promises only a restart that follows."""

import re
import sys

import pytest
from msgspec import structs
from tests.decisions.playbook import After, ended, fails, heard, raised, running, spec_of, suspects, verified
from tests.support.cli.views import render
from tests.support.decisions.stalls import StallingJob

from zrun.cli.output.display import Display
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.views.restart_forecast import will_restart
from zrun.decisions.views.stall import stall_view
from zrun.spec.job import Budgets, Restart, Rule, Watchdog

CAUSE = "rank 1's loader worker is deadlocked at data.py:9"


def without_times(text):
    return re.sub(r"\d\d:\d\d:\d\d", "TIME", text)


def deadlocking(**settings):
    job = StallingJob("trainer")
    job.job.spec = structs.replace(job.job.spec, **settings)
    job.loader_line = "data.py:9"
    return job.train(7200.0)


def end_attempt(job):
    collected = len(job.job.incidents)
    job.play.given(After(4.0), heard("a", "idle", job.job.attempt, collected=collected, step=job.step - 1), After(61.0))


def test_a_deadlock_is_told_once_in_full_and_its_repeat_in_one_line():
    job = deadlocking()
    first, repeat = map(without_times, job.stall("locked").lines)
    assert first.splitlines() == [
        f"TIME suspected hang: {CAUSE}",
        "  at        step 18000; no progress for 10s",
        "  waiting   rank 0, in all_reduce #10",
        f"  next      zrun restarts the job at TIME; `zrun restart {job.job.job}` does so now",
    ]
    assert re.fullmatch(r"TIME rank 1 has made no progress for 2m \d+s; zrun restarts the job at TIME", repeat)


def test_a_hang_has_the_same_headline_in_every_view(capsys):
    job = deadlocking(restart=Restart(policy="never"))
    job.stall("locked")
    end_attempt(job)
    views = render(job.play, capsys)
    assert [name for name, text in views.items() if CAUSE not in text] == ["events"]  # which shows the stored records
    assert re.match(rf"{job.job.job} FAILED: {CAUSE}; ended after 2m 5\ds\n", views["verdict"])
    assert "\n  waiting   rank 0, in all_reduce #10\n" in views["verdict"]


def test_the_advice_for_a_deadlock_that_returns_names_the_workers_line(capsys):
    job = deadlocking()
    step = job.step
    job.stall("locked")
    job.restart().train(0.4 * (step - job.step))
    job.step = step
    job.stall("locked")
    end_attempt(job)
    assert "fix the hang at data.py:9" in " ".join(render(job.play, capsys)["verdict"].split())


@pytest.mark.parametrize(
    ("settings", "restarts"),
    [
        ({}, True),
        ({"restart": Restart(policy="never")}, False),
        ({"restart": Restart(max_restarts=0)}, False),
        ({"restart": Restart(budgets=Budgets(hang=0))}, False),
        ({"restart": Restart(rules=(Rule(do="fail", fault="hang"),))}, False),
        ({"restart": Restart(rules=(Rule(do="fail", fault="crash"),))}, True),
        ({"watchdog": Watchdog(on_hang="stop")}, False),
    ],
)
def test_a_restart_is_announced_if_and_only_if_it_follows(settings, restarts):
    job = deadlocking(**settings)
    said = " ".join(job.stall("locked").lines)
    end_attempt(job)
    assert job.job.attempt == (2 if restarts else 1)
    assert ("zrun restarts the job at" in said, "zrun ends the attempt at" in said) == (restarts, not restarts)


def test_no_restart_is_announced_for_a_cycle_that_fails_the_job_once_it_is_proved():
    job = StallingJob("plain", saves=False).train(600.0)
    said = " ".join(job.stall("cycle").lines)
    end_attempt(job)
    assert job.job.state == "FAILED"
    assert ("zrun restarts" in said, "zrun ends the attempt at" in said) == (False, True)


@pytest.mark.parametrize(("time_left_s", "restarts"), [(3600.0, True), (30.0, False)])
def test_no_restart_is_announced_for_a_time_after_the_jobs_limit(time_left_s, restarts):
    job = deadlocking()
    job.stall("locked", lasts_s=20.0, goes_on=False)
    assert stall_view(job.job, job.detector.pause, {}, job.play.now, 0.0, time_left_s)["restarts"] is restarts


def test_a_stuck_device_is_not_given_the_line_to_which_its_host_has_run_ahead(capsys):
    job = StallingJob("trainer").train(600.0)
    job.stall("kernel")
    host = Failure(1, "a", FailureKind.ENDED_BY_US, 1.0, where="train.py:44", step=job.step, phase="step")
    job.play.given(ended("a", 1, host), After(4.0), heard("a", "idle", 1, collected=1, step=job.step - 1))
    assert re.search(
        r"the device of rank 1 is stuck; ended after [\dms ]+$", render(job.play, capsys)["console"], re.MULTILINE
    )


def test_an_error_that_names_its_step_keeps_the_row_with_the_batch(capsys):
    error = raised(1, message="loss is nan at step 61", batch="e0-s000061-7")
    play = fails(running().given(verified(1, 60)), 1, error, step=60)
    assert "step 61, batch e0-s000061-7" in render(play, capsys)["console"]


def test_no_restart_is_announced_for_a_hang_that_has_returned():
    job = deadlocking()
    job.saves = False
    job.stall("locked")
    said = " ".join(job.restart().stall("locked").lines)
    end_attempt(job)
    assert job.job.state == "FAILED"
    assert ("zrun restarts" in said, "zrun ends the attempt at" in said) == (False, True)


def test_no_restart_is_announced_if_a_rule_on_the_ranks_output_may_forbid_it():
    job = deadlocking(restart=Restart(rules=(Rule(do="fail", regex="corrupt"),)))
    assert "zrun ends the attempt at" in job.stall("locked").lines[0]


def test_an_observed_job_is_promised_nothing():
    [first, *_] = deadlocking(observe=True).stall("locked", lasts_s=60.0).lines
    assert "  next      zrun will not end the attempt: zrun only observes" in first


def test_the_forecast_leaves_the_job_as_it_is():
    job = deadlocking()
    job.stall("locked", lasts_s=20.0, goes_on=False)
    before = repr(job.job)
    assert will_restart(job.job, job.job.open_incident.suspected, job.play.now)
    assert repr(job.job) == before


def test_a_rank_is_not_called_idle_while_it_may_be_waiting_on_purpose():
    [first, *_] = StallingJob().train(600.0).stall("idle").lines
    assert without_times(first).splitlines()[0] == "TIME suspected hang: rank 1 stalled at train.py:7"
    assert "idle" not in first


def test_a_withdrawn_suspicion_names_its_rank(capsys):
    play = running().given(
        verified(1, 60), suspects(1), After(20), suspects(1), suspects(1, cleared=True, blind_s=22.5)
    )
    assert "RUNNING: rank 1 made progress again after 22s; it was no hang\n" in render(play, capsys)["console"]


def test_a_crash_has_its_line_in_the_headline_and_its_batch_in_a_row(capsys):
    failure = raised(1, batch="b-7")
    views = render(fails(running().given(verified(1, 60)), 1, failure, step=60), capsys)
    cause = "rank 1 raised ValueError: bad sample (train.py:10)"
    assert f"RECOVERING: {cause}\n  at        step 61, batch b-7\n" in views["console"]
    assert [name for name in ("status", "incidents", "top") if cause not in views[name]] == []


def test_a_crash_between_steps_names_the_completed_one(capsys):
    play = fails(running().given(verified(1, 60)), 1, raised(1, after_step=60), step=60)
    assert "(train.py:10)\n  after     step 60\n" in render(play, capsys)["console"]


def test_a_long_error_is_cut_before_its_line(capsys):
    play = fails(running(spec_of()).given(verified(1, 60)), 1, raised(1, message="long " * 200), step=60)
    [message] = re.findall(r"RECOVERING: rank 1.*\n(?:  .*\n)+", render(play, capsys)["console"])
    assert message.splitlines()[0].endswith("… (train.py:10)")
    assert f"  more      `zrun incidents {play.job.job}` has the whole error" in message
    assert len(message) < 400


def test_a_message_takes_one_write(monkeypatch):
    writes = []
    monkeypatch.setattr(sys.stderr, "write", writes.append)
    Display().message("first\n  second")
    assert list(filter(None, writes)) == ["zrun: first\n  second\n"]
