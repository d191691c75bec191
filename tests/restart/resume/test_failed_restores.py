"""Which faults after zrun's own restore make the next attempt try the framework's checkpoint."""

import pytest
from tests.support.restart.attempts import attempt
from tests.worker.hooked import install

from zrun.core import env
from zrun.restart.resume import failed_restores

__all__ = ["attempt", "install"]
STEP = 40
CRASH = "incident 2: crash"
HANG = "incident 2: hang"
MIXED_DEVICES = RuntimeError("Expected all tensors to be on the same device")


def passes_over(tracker, cause):
    return failed_restores.find_failure(tracker.entries, tracker.rank.attempt, STEP, cause) is not None


@pytest.mark.parametrize(
    ("error", "cause", "expected"),
    [
        (MIXED_DEVICES, CRASH, True),
        (RuntimeError("CUDA out of memory"), "incident 2: oom", True),
        (None, HANG, True),
        (None, CRASH, False),
        (MIXED_DEVICES, "asked for", False),
        (RuntimeError("CUDA error: unspecified launch failure"), CRASH, False),
        (RuntimeError("[gloo] Connection closed by peer"), CRASH, False),
        (OSError(5, "Input/output error"), CRASH, False),
    ],
)
def test_only_the_next_restart_passes_over_the_state(attempt, error, cause, expected):
    attempt(2)
    failed_restores.record_restore(STEP)
    if error is not None:
        failed_restores.record_error(STEP, error, follows_restore=True)
    assert passes_over(attempt(3), cause) == expected
    assert not passes_over(attempt(4), cause)


def test_a_step_that_also_failed_without_a_restore_is_no_fault_of_the_state(attempt):
    for number in (1, 2):
        attempt(number)
        failed_restores.record_error(STEP, ValueError(f"bad sample in worker {number}"), follows_restore=number == 2)
    assert not passes_over(attempt(3), CRASH)


@pytest.mark.parametrize(("earlier_cause", "has_stepped"), [("incident 1: hang", False), ("incident 1: crash", True)])
def test_nor_is_a_hang_that_came_before_the_restore_or_after_a_step(attempt, monkeypatch, earlier_cause, has_stepped):
    monkeypatch.setenv(env.RESTART_CAUSE, earlier_cause)
    tracker = attempt(2)
    failed_restores.record_restore(STEP)
    if has_stepped:
        tracker.step_counted(STEP + 1)
    assert not passes_over(attempt(3), HANG)
