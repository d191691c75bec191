"""When a job is asked to save before Slurm's time limit. The clock, Slurm and the coordinator are simulated."""

import json
import math
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from zrun.core.run_dir import OWN_SAVE_REQUEST, RunFolder
from zrun.launch.supervisor import slurm_job, time_limit

HOUR = 3600


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Train until the limit, at a step a second from second 20 on. Return how long before it each save began."""

    def run(limit, save_s, *, measured=True, total=None, can_save=True, observe=False, variable=None):
        now, asked = 0.0, []
        limit_at = limit if callable(limit) else lambda _: limit

        def status(_job):
            saves = [{"seconds": save_s}] * (measured or any(now >= at + save_s for at in asked))
            return {
                "state": "RUNNING" if now >= 20 else "STARTING",
                "now_s": now,
                "attempt": 1,
                "attempts": [{"started_at_s": 20.0, "first_step": 1}],
                "step": int(now - 19),
                "total_steps": total,
                "nodes": [{"ranks": [{"can_save": can_save}]}],
                "checkpoints": [*saves, {"seconds": None}],
            }

        def send_command(_job, what, by):
            assert what == "save"
            (tmp_path / OWN_SAVE_REQUEST).unlink()
            assert by.endswith("before Slurm's time limit")
            asked.append(now)

        client = SimpleNamespace(status=status, send_command=send_command)
        monkeypatch.setenv("SLURM_JOB_ID", "7")
        monkeypatch.setenv("SLURM_JOB_END_TIME", str(variable or ""))
        for module in (time_limit, slurm_job):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now, time=lambda: now))
        monkeypatch.setattr(time_limit.Target, "client", lambda *_, **__: nullcontext(client))
        monkeypatch.setattr(slurm_job, "seconds_left", lambda: None if variable else limit_at(now) - now)
        folder = RunFolder(tmp_path)
        folder.spec_json.write_text(json.dumps({"preempt": {"grace_s": 600.0}, "observe": observe}))
        watch, looks = time_limit.TimeLimitWatch(folder, lambda _: None), 0
        while watch.due < min(limit_at(now), 24 * HOUR, (total or math.inf) + 20):
            now, looks = watch.due, looks + 1
            watch.look()
        assert looks < 400
        return [round(limit_at(now) - at) for at in asked]

    return run


def test_a_measured_save_begins_twice_its_time_before_the_limit(run):
    assert run(24 * HOUR, 100) == [pytest.approx(212, abs=2)]


def test_the_first_save_gets_the_grace_period_and_is_repeated_only_if_it_was_quick(run):
    assert run(HOUR, 20, measured=False) == pytest.approx([602, 52], abs=2)
    assert run(HOUR, 300, measured=False) == pytest.approx([602], abs=2)


def test_a_short_allocation_trains_before_it_saves(run):
    assert run(320, 20, measured=False) == pytest.approx([150, 52], abs=2)
    assert run(320, 200) == pytest.approx([211], abs=2), "earlier than halfway, or it would not end in time"


def test_a_job_that_finishes_in_its_last_minutes_is_left_alone(run):
    assert run(HOUR, 100, total=HOUR - 150) == []
    assert run(HOUR, 100, measured=False, total=HOUR - 30) == []
    assert run(HOUR, 100, total=HOUR - 30) == pytest.approx([212], abs=2), "its own last save would not fit"


def test_the_save_follows_a_limit_that_moves(run):
    def moved(at, to):
        return lambda now: HOUR if now < at else to

    assert run(moved(HOUR - 215, 2 * HOUR), 100) == pytest.approx([212], abs=2)
    assert run(moved(HOUR - 50, 2 * HOUR), 100) == pytest.approx([HOUR + 212, 212], abs=2)
    assert run(moved(600, HOUR / 2), 100) == pytest.approx([212], abs=2)


def test_without_scontrol_the_end_comes_from_the_environment(run):
    assert run(HOUR, 100, variable=HOUR) == pytest.approx([212], abs=2)


def test_nothing_is_asked_of_a_job_that_has_no_limit_cannot_save_or_is_only_observed(run):
    assert run(math.inf, 100) == run(HOUR, 100, can_save=False) == run(HOUR, 100, observe=True) == []
