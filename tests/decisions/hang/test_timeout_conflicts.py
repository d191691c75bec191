"""Warnings about conflicting timeouts give both values and what to change."""

from typing import Any

import pytest

from zrun.decisions.hang.timeout_conflicts import check_collective_timeout, check_job_timeouts
from zrun.decisions.hang.timeouts import LearnedTimings, Limits
from zrun.spec.job import JobSpec, Preempt, Watchdog


def warning(watchdog: Watchdog, timeout_s: float, *, stepped: float = 0.0, patience_s: float = 30.0) -> str:
    limits = Limits(watchdog, LearnedTimings())
    if stepped:
        limits.record_step(stepped, 9)
    given = patience_s if watchdog.patience_s is None else watchdog.patience_s
    return check_collective_timeout(watchdog, limits.list_timeouts(), given, timeout_s)


def test_a_step_limit_past_the_collective_timeout_is_reported_with_both_values_and_a_hint() -> None:
    text = warning(Watchdog(step_s=90.0), 60.0)
    assert "collective timeout of 60 s" in text
    assert "step 90 s (watchdog.step), plus 30 s of patience (watchdog.patience: auto)" in text
    assert "limit + patience < collective timeout" in text
    assert "lower watchdog.step or watchdog.patience" in text
    assert "timeout=timedelta(seconds=150)" in text


def test_patience_counts_towards_a_timeout_conflict() -> None:
    assert warning(Watchdog(step_s=20.0), 45.0)
    assert not warning(Watchdog(step_s=20.0, patience_s=5.0), 45.0)


def test_a_learned_step_limit_counts_once_there_is_one() -> None:
    assert not warning(Watchdog(), 20.0)
    assert "step 2 s (watchdog.min_step" in warning(Watchdog(), 20.0, stepped=0.05)


def test_default_limits_and_timeouts_do_not_conflict() -> None:
    assert warning(Watchdog(), 1800.0, stepped=0.05) == ""
    assert warning(Watchdog(), 600.0, stepped=20.0) == ""


def test_defaults_of_other_phases_are_not_complained_of_and_stated_ones_are() -> None:
    assert warning(Watchdog(), 60.0) == ""
    assert "eval 600 s (watchdog.eval)" in warning(Watchdog(eval_s=600.0), 300.0)
    assert "tokenize 900 s" in warning(Watchdog(phases_s={"tokenize": 900.0}), 300.0)


def test_nothing_is_reported_without_a_timeout_or_a_watchdog() -> None:
    assert warning(Watchdog(step_s=90.0), 0.0) == ""
    assert warning(Watchdog(step_s=90.0, enabled=False), 60.0) == ""


@pytest.mark.parametrize(
    ("more", "words"),
    [
        ({"watchdog": Watchdog(step_s=900.0, first_step_s=60.0)}, "set step <= first_step"),
        ({"watchdog": Watchdog(step_s=5.0, min_step_s=10.0)}, "watchdog.min_step (10 s) has no effect"),
        ({"watchdog": Watchdog(save_s=7200.0), "max_duration_s": 3600.0}, "watchdog.save (7200 s) is never reached"),
        ({"stop_grace_s": 900.0, "preempt": Preempt(grace_s=60.0)}, "set stop_grace <= preempt.grace"),
    ],
)
def test_conflicts_within_the_job_file_are_reported_at_launch(more: dict[str, Any], words: str) -> None:
    [text] = check_job_timeouts(JobSpec("toy", ["train.py"], **more))
    assert words in text


def test_an_ordinary_job_file_has_no_conflict() -> None:
    assert check_job_timeouts(JobSpec("toy", ["train.py"], max_duration_s=60.0, preempt=Preempt(grace_s=30.0))) == []
