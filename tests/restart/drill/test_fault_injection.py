"""Fault injection inside a rank. Faults that end the process are tested in tests/e2e."""

import errno
import json
from contextlib import nullcontext
from pathlib import Path

import pytest
from tests.support.restart.drill import Rank, _hooks_are_taken_away

from zrun.core.batches.batch_id import BatchId
from zrun.core.hooks import optimizer_steps
from zrun.core.hooks.table import BEFORE_STEP
from zrun.restart.drill import fault_injection as drilling
from zrun.restart.drill import kill_points

__all__ = ["_hooks_are_taken_away"]


def test_each_step_leaves_its_batch_and_what_was_reported_to_the_last_bit(tmp_path: Path) -> None:
    one = Rank(tmp_path)
    assert one.rank.drill_tracer is not None
    one.rank.drill_tracer.record_metrics({"loss": 0.1 + 0.2})
    one.step(1)
    one.step(2)
    begun, first, second = one.lines()
    assert begun["world_size"] == 1
    assert (first["step"], first["parts"]["samples"], first["parts"]["losses"]) == (
        1,
        {"": "e0-s000001-00000007"},
        {"loss": "0.30000000000000004"},
    )
    assert "losses" not in second["parts"]


def test_a_fault_comes_before_the_update_of_its_step_and_only_once_whatever_the_attempt(tmp_path: Path) -> None:
    one = Rank(tmp_path, ("raise", 2))
    one.step(1)
    with pytest.raises(RuntimeError, match="injected fault: raise on rank 0 at step 2"):
        one.step(2)
    assert json.loads((one.drill.fired_dir / "0.json").read_text())["step"] == 2
    assert [line.get("step") for line in one.lines()] == [None, 1]
    again = Rank(tmp_path, ("raise", 2), attempt=2)
    again.step(2)
    assert [line.get("step") for line in again.lines(2)] == [None, 2]


def test_a_fault_of_a_step_that_was_skipped_comes_at_the_next_one(tmp_path: Path) -> None:
    one = Rank(tmp_path, ("raise", 2))
    with pytest.raises(RuntimeError):
        one.step(4)


def test_out_of_memory_is_what_the_allocator_itself_raises(tmp_path: Path) -> None:
    one = Rank(tmp_path, ("oom", 1))
    with pytest.raises(RuntimeError, match=r"(?i)allocate memory|out of memory"):
        one.step(1)


def test_a_poisoned_batch_cannot_be_read_in_any_attempt_and_the_others_can(tmp_path: Path) -> None:
    for attempt in (1, 2):
        faults = Rank(tmp_path, ("poison", 5), attempt=attempt).rank.fault_injector
        assert faults is not None
        faults.before_read(4, BatchId(0, 4, 7))
        with pytest.raises(ValueError, match="e0-s000005-00000007 cannot be read"):
            faults.before_read(5, BatchId(0, 5, 7))
        faults.before_read(5, BatchId(0, 6, 7))


def test_the_first_save_requested_at_or_after_the_step_fails_as_on_a_full_disk_and_no_other(tmp_path: Path) -> None:
    one = Rank(tmp_path, ("disk-full", 2))
    one.step(1)
    kill_points.reached("copy")
    one.step(2)
    kill_points.reached("write")  # of the save that was requested before
    kill_points.reached("copy")
    with pytest.raises(OSError, match="No space left") as full:
        kill_points.reached("write")
    assert full.value.errno == errno.ENOSPC
    kill_points.reached("copy")
    kill_points.reached("write")


def test_a_slow_rank_sleeps_once_in_each_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    monkeypatch.setattr("zrun.restart.drill.fault_injection.time.sleep", slept.append)
    one = Rank(tmp_path, ("slow", 3))
    for step in range(1, 70):
        one.step(step)
        one.optimizer.step()
    assert len(slept) == drilling.SLOW_STEPS


def test_a_rank_without_faults_is_only_traced(tmp_path: Path) -> None:
    one = Rank(tmp_path)
    assert one.rank.fault_injector is None
    one.step(1)
    assert len(one.lines()) == 2


@pytest.mark.parametrize("attempt", [2, 3])
def test_an_outage_lasts_into_the_next_attempt_only(tmp_path: Path, attempt: int) -> None:
    one = Rank(tmp_path, ("outage", 2))
    one.step(1)
    with pytest.raises(OSError, match="Input/output error"):
        one.step(2)
    optimizer_steps._listeners[BEFORE_STEP].pop()
    later = Rank(tmp_path, ("outage", 2), attempt=attempt)
    later.step(1)
    with pytest.raises(OSError, match="Input/output error") if attempt == 2 else nullcontext():
        later.step(2)
