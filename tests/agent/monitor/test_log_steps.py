"""Steps read from what ranks print."""

from dataclasses import replace
from pathlib import Path

import pytest

from zrun.agent.monitor.log_steps import LogSteps
from zrun.core.ipc.heartbeat import Phase, create_heartbeat, heartbeat_path
from zrun.core.ipc.heartbeat_reader import HeartbeatReader, HeartbeatState

PATTERN = r"step[ =:]+(?P<step>\d+)"


@pytest.fixture
def heartbeat(tmp_path: Path) -> HeartbeatState:
    create_heartbeat(heartbeat_path(tmp_path, 0), 0, 1, 0.0)
    reader = HeartbeatReader(heartbeat_path(tmp_path, 0))
    try:
        return replace(reader.read(), phase=Phase.SETUP)
    finally:
        reader.close()


def test_the_last_printed_step_is_used(heartbeat: HeartbeatState) -> None:
    steps = LogSteps(PATTERN)
    steps.scan(0, ["loading\nstep 1 loss 3\nstep 2 loss 2\n", ["a warning"]], 10.0)
    seen = steps.apply_to({0: heartbeat})[0]
    assert (seen.step, seen.completed_step, seen.phase, seen.progress_at) == (2, 2, Phase.FIRST_STEP, 10.0)


def test_a_later_step_is_progress_and_reports_the_time_a_step_takes(heartbeat: HeartbeatState) -> None:
    steps = LogSteps(PATTERN)
    steps.scan(0, ["step 10\n"], 10.0)
    steps.scan(0, ["step 20\n"], 15.0)
    seen = steps.apply_to({0: heartbeat})[0]
    assert (seen.step, seen.step_s, seen.phase, seen.progress_at) == (20, 0.5, Phase.STEP, 15.0)
    assert seen.progress_count > heartbeat.progress_count


def test_the_same_step_printed_again_is_no_progress(heartbeat: HeartbeatState) -> None:
    steps = LogSteps(PATTERN)
    steps.scan(0, ["step 10\n"], 10.0)
    steps.scan(0, ["step 10\n"], 99.0)
    assert steps.apply_to({0: heartbeat})[0].progress_at == 10.0


def test_a_step_counter_that_begins_again_is_progress(heartbeat: HeartbeatState) -> None:
    steps = LogSteps(PATTERN)
    steps.scan(0, ["epoch 1 step 100\n"], 10.0)
    steps.scan(0, ["epoch 2 step 1\n"], 11.0)
    assert (steps.apply_to({0: heartbeat})[0].step, steps.apply_to({0: heartbeat})[0].progress_at) == (1, 11.0)


def test_the_step_printed_by_one_rank_applies_to_all(heartbeat: HeartbeatState) -> None:
    steps = LogSteps(PATTERN)
    steps.scan(0, ["step 7\n"], 10.0)
    assert {
        rank: seen.step for rank, seen in steps.apply_to({0: heartbeat, 1: replace(heartbeat, rank=1)}).items()
    } == {
        0: 7,
        1: 7,
    }


def test_steps_that_a_heartbeat_shows_count_more(heartbeat: HeartbeatState) -> None:
    steps = LogSteps(PATTERN)
    steps.scan(0, ["step 7\n"], 10.0)
    own = replace(heartbeat, step=3, completed_step=2, phase=Phase.STEP)
    assert steps.apply_to({0: own})[0] is own


def test_a_custom_phase_is_preserved(heartbeat: HeartbeatState) -> None:
    steps = LogSteps(PATTERN)
    steps.scan(0, ["step 7\n"], 10.0)
    assert steps.apply_to({0: replace(heartbeat, phase=Phase.EVAL)})[0].phase is Phase.EVAL


def test_without_a_pattern_nothing_is_read(heartbeat: HeartbeatState) -> None:
    steps = LogSteps(None)
    steps.scan(0, ["step 7\n"], 10.0)
    assert steps.apply_to({0: heartbeat})[0] is heartbeat


@pytest.mark.parametrize("own_step", [0, 7])
def test_the_scripts_printed_steps_are_progress_of_the_ranks_that_it_has_started(heartbeat, own_step):
    member = replace(heartbeat, step=own_step, completed_step=own_step, progress_at=5.0, step_s=0.1)
    steps = LogSteps(PATTERN)
    assert (steps.has_steps, steps.apply_to_member(member)) == (False, member)
    steps.scan(0, ["step 1\n"], 10.0)
    steps.scan(0, ["step 2\n"], 70.0)
    seen = steps.apply_to_member(member)
    assert (steps.has_steps, seen.progress_at, seen.step_s, seen.step) == (True, 70.0, 60.0, own_step or 2)
