"""Notifications are sent once, are stable across replays and skip short false alarms."""

from dataclasses import replace
from typing import Any

from zrun.core.ids import JobId
from zrun.core.states import FaultClass
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.transitions import Stage
from zrun.decisions.views.notifications import LONGEST, SUSPICION_S, Notification, list_notifications


def job(*incidents: Incident, attempts: int = 1, **more: Any) -> Job:
    made = [
        AttemptRecord(n, (), f"incident {n - 1}: crash", 100.0 * n, started_at=100.0 * n + 1, resumed_step=n * 10)
        for n in range(1, attempts + 1)
    ]
    return Job(JobId("toy-0001"), incidents=list(incidents), attempts=made, **{"stage": Stage.RUNNING, **more})


def hang(**more: Any) -> Incident:
    return Incident(1, 1, FaultClass.HANG, 50.0, "rank 1 not in all_reduce #17", suspicion=True, **more)


def told(one: Job, now: float) -> list[tuple[str, str]]:
    return [(m.key, m.on) for m in list_notifications(one, now)]


def test_a_lasting_suspicion_and_its_end_are_notified() -> None:
    assert told(job(hang()), 50.0 + SUSPICION_S - 0.1) == []
    assert told(job(hang()), 50.0 + SUSPICION_S) == [("hang-1", "hang")]
    short = hang(closed_at=60.0, resolution="false alarm: it moved again after 10.0 s")
    assert told(job(short), 1000.0) == []
    long = hang(closed_at=100.0, resolution="false alarm: it moved again after 50.0 s")
    messages = list(list_notifications(job(long), 1000.0))
    assert [m.key for m in messages] == ["hang-1", "hang-1-over"]
    assert messages[1].text == "toy-0001: false alarm: it moved again after 50.0 s"


def test_a_proved_hang_is_reported_at_once_under_the_same_key() -> None:
    proved = replace(hang(), suspicion=False)
    assert told(job(proved), 50.0) == [("hang-1", "hang")]
    assert next(list_notifications(job(proved), 50.0)).text == "toy-0001 is hung: rank 1 not in all_reduce #17"


def test_a_restart_is_reported_when_steps_are_made_again_with_its_cause_and_cost() -> None:
    crash = Incident(
        1, 1, FaultClass.CRASH, 90.0, "rank 1: ValueError", closed_at=201.0, recovered_s=0.42, steps_lost=0
    )
    two = job(crash, attempts=2)
    (message,) = list_notifications(two, 300.0)
    assert message == Notification(
        "restarted-2",
        "restarted",
        "toy-0001 restarted at step 20 after rank 1: ValueError",
        {"attempt": 2, "step": 20, "recovered_s": 0.4, "steps_lost": 0},
    )
    two.attempts[1].started_at = None
    assert told(two, 300.0) == []


def test_each_job_end_is_notified_separately_and_truncated() -> None:
    failed = job(stage=Stage.FAILED, reason="x" * 5000, ended_at=500.0)
    (message,) = list_notifications(failed, 600.0)
    assert (message.key, message.on, len(message.text)) == ("failed-500.000", "failed", LONGEST)
    failed.stage = Stage.WAITING  # resumed
    assert told(failed, 600.0) == []
    failed.stage, failed.ended_at = Stage.FAILED, 700.0
    assert told(failed, 800.0) == [("failed-700.000", "failed")]
