"""A job that stands still for a while and goes on by itself is left alone."""

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

SCRIPTS = Path(__file__).resolve().parent / "scripts"
TOY = f"{SCRIPTS / 'toy.py'} --steps 40 --pause 0.05"

MakeJob = Callable[..., Any]


@pytest.mark.long
def test_all_ranks_stopped_is_suspended_and_continued_without_an_incident(make_job: MakeJob) -> None:
    job = make_job(TOY.replace("40", "160"))
    job.start()
    job.wait_for_step(8)
    pids = [rank["pid"] for rank in job.ranks().values()]
    assert len(pids) == 2
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    job.wait_for_state("SUSPENDED")
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    job.wait_for_state("RUNNING")
    assert job.finish() == 0, job.story()
    assert job.verdict["state"] == "SUCCEEDED"
    assert len(job.verdict["attempts"]) == 1, job.story()
    assert job.verdict["incidents"] == [], job.story()


@pytest.mark.long
def test_with_notify_a_hang_is_reported_and_never_ends_the_job(make_job: MakeJob) -> None:
    job = make_job(TOY, fault="nap:1:13", extra="watchdog: {on_hang: notify, patience: 1s}\n")
    assert job.run() == 0, job.story()
    verdict = job.verdict
    assert verdict["state"] == "SUCCEEDED"
    assert len(verdict["attempts"]) == 1, job.story()
    (incident,) = verdict["incidents"]
    assert incident["class"] == "hang"
    assert incident["rank"] == 1
    assert incident["open"] is False
    assert "made progress again" in incident["resolution"]


@pytest.mark.extended
def test_working_pauses_are_no_incidents_and_an_idle_one_is_waited_for(make_job):
    job = make_job(f"{SCRIPTS / 'pauses.py'} 6 compute child output idle", extra="watchdog: {step: 2s}\n")
    job.start()
    job.until("the script's timeout", lambda: "the script's process groups" in str(job.status().get("limits")))
    assert job.finish() == 0, job.story()
    assert job.verdict["attempt"] == 1
    [idle] = job.verdict["incidents"]
    assert (idle["id"], idle["suspicion"], idle["rank"]) == (4, True, 0), job.story()
    assert "not proved" in (job.run_dir / "events.jsonl").read_text()


@pytest.mark.long
def test_a_computing_rank_outlasts_the_patience_of_an_idle_one(make_job):
    job = make_job(f"{SCRIPTS / 'pauses.py'} 50 compute")
    assert job.run() == 0, job.story()
    assert (job.verdict["attempt"], job.verdict["incidents"]) == (1, [])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "watchdog", "reason"),
    [
        ("output", "{step: 2s, collective: 5s}", "(watchdog.collective)"),
        pytest.param("nccl-error", "{}", "NCCL logged", marks=pytest.mark.long),
    ],
)
def test_the_collective_timeout_or_a_logged_error_ends_a_pause(make_job, kind, watchdog, reason):
    job = make_job(f"{SCRIPTS / 'pauses.py'} 3600 {kind}", extra=f"watchdog: {watchdog}\n")
    assert job.run() == 0, job.story()
    [incident] = job.verdict["incidents"]
    assert (incident["class"], incident["suspicion"]) == ("hang", False)
    assert reason in incident["because"][0]
