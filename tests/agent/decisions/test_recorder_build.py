"""The native recorder is built once per attempt, and only if ranks use the Python one and will outlast it."""

import pytest
from tests.agent.decisions.test_node import Play, heartbeat

from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.core.ipc.heartbeat import Flag

IN_PYTHON = Flag.STOPS_AT_STEP | Flag.RECORDER


def wanted(play: Play, flags: Flag, completed: int, *, after_s: float = 0.0, total: int = 0) -> bool:
    play.now += after_s
    beats = {rank: heartbeat(rank, flags=flags, completed=completed, total_steps=total) for rank in range(2)}
    return any(isinstance(action, a.BuildRecorder) for action in play.say(e.HeartbeatsRead(beats)))


def test_the_build_waits_for_room_in_the_memory_budget() -> None:
    play = Play().running()
    play.say(e.HostMemoryChanged(compiler_fits=False))
    assert not wanted(play, IN_PYTHON, 1)
    assert not wanted(play, IN_PYTHON, 2, after_s=60)
    assert [type(action) for action in play.say(e.HostMemoryChanged())] == [a.BuildRecorder]


def test_a_job_of_unknown_length_starts_the_build_once_after_a_minute_of_steps() -> None:
    play = Play().running()
    assert not wanted(play, IN_PYTHON, 0)
    assert not wanted(play, IN_PYTHON, 1, after_s=100)
    assert not wanted(play, IN_PYTHON, 2, after_s=59)
    assert wanted(play, IN_PYTHON, 3, after_s=1)
    assert not wanted(play, IN_PYTHON, 4, after_s=1)


@pytest.mark.parametrize("resumed_at", [0, 5000])
@pytest.mark.parametrize(("steps", "starts_at"), [(5, []), (65, []), (75, [11]), (200, [11])])
def test_a_job_of_known_length_starts_the_build_only_with_a_minute_left(resumed_at, steps, starts_at) -> None:
    play = Play().running()
    assert starts_at == [
        step
        for step in range(1, steps + 1)
        if wanted(play, IN_PYTHON, resumed_at + step, after_s=0.95, total=resumed_at + steps)
    ]


@pytest.mark.parametrize("flags", [IN_PYTHON | Flag.BUILT_RECORDER, Flag.STOPS_AT_STEP])
def test_no_build_starts_if_ranks_have_the_native_recorder_or_record_nothing(flags) -> None:
    play = Play().running()
    assert not wanted(play, flags, 1)
    assert not wanted(play, flags, 2, after_s=60)
