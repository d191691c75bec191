"""The native recorder is built at most once per attempt, and only if ranks use the Python one."""

from tests.agent.decisions.test_node import Play, heartbeat

from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.core.ipc.heartbeat import Flag

IN_PYTHON = Flag.STOPS_AT_STEP | Flag.RECORDER


def wanted(play: Play, flags: Flag, completed: int) -> bool:
    out = play.say(e.HeartbeatsRead({rank: heartbeat(rank, flags=flags, completed=completed) for rank in range(2)}))
    return any(isinstance(action, a.BuildRecorder) for action in out)


def test_the_build_waits_for_room_in_the_memory_budget() -> None:
    play = Play().running()
    play.say(e.HostMemoryChanged(compiler_fits=False))
    assert not wanted(play, IN_PYTHON, 1)
    assert [type(action) for action in play.say(e.HostMemoryChanged())] == [a.BuildRecorder]


def test_the_build_starts_once_after_all_ranks_step() -> None:
    play = Play().running()
    assert not wanted(play, IN_PYTHON, 0)
    assert wanted(play, IN_PYTHON, 1)
    assert not wanted(play, IN_PYTHON, 2)


def test_no_build_starts_if_ranks_have_the_native_recorder_or_record_nothing() -> None:
    assert not wanted(Play().running(), IN_PYTHON | Flag.BUILT_RECORDER, 1)
    assert not wanted(Play().running(), Flag.STOPS_AT_STEP, 1)
