"""When the agent may look at a job less often."""

import pytest
from tests.support.agent.node_machine import Play, ending, exited, heartbeat, order

from zrun.agent.decisions import events as e
from zrun.agent.decisions.pace import has_ample_lease, is_steady
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.order import End


def beats(play, **of_rank_1):
    return e.HeartbeatsRead({0: heartbeat(0, progress_at=play.now), 1: heartbeat(1, progress_at=play.now, **of_rank_1)})


@pytest.fixture
def play():
    play = Play().running()
    play.say(beats(play))
    assert is_steady(play.machine.state)
    return play


@pytest.mark.parametrize(
    "event",
    [
        exited(1, signal="SIGKILL"),
        ending(1, End.SAVE),
        order(1, save=1),
        order(1, collect=1),
        e.RankEventRead(1, {"kind": RankEventKind.ERROR_REPORT, "final": False, "at": 1.0}),
    ],
)
def test_a_fault_or_a_request_needs_a_close_watch(play, event):
    play.say(event)
    assert not is_steady(play.machine.state)


@pytest.mark.parametrize("of_rank_1", [{"completed_step": 0}, {"flags": Flag.FINISHED}, {"flags": Flag.TERM_SEEN}])
def test_so_does_a_rank_that_starts_or_ends(play, of_rank_1):
    play.say(beats(play, **of_rank_1))
    assert not is_steady(play.machine.state)


def test_so_does_a_pause_that_is_longer_than_a_step(play):
    play.at(play.now + 0.5)
    assert not is_steady(play.machine.state)


def test_so_does_a_lease_that_is_short_or_running_out():
    assert has_ample_lease(quiet_s=1.0, lease_s=60.0)
    assert not has_ample_lease(quiet_s=20.0, lease_s=60.0)
    assert not has_ample_lease(quiet_s=0.0, lease_s=1.0)
