"""After a fault, device communicators are aborted before the kill, under a deadline."""

import pytest
from tests.support.agent.node_machine import Play, ending, heartbeat, killed

from zrun.agent.decisions.abort import ABORT_S
from zrun.agent.decisions.actions import AbortCommunicators
from zrun.agent.decisions.events import HeartbeatsRead
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.order import End


def show(play, flags, beat_age=0.0):
    return play.say(
        HeartbeatsRead({rank: heartbeat(rank, flags=flags, watcher_ran_at=play.now - beat_age) for rank in (0, 1)})
    )


@pytest.mark.parametrize(("waited", "flags"), [(0.0, Flag(0)), (ABORT_S, Flag.DEVICE_COLLECTIVES)])
def test_the_kill_follows_the_abort_or_its_deadline(waited, flags):
    play = Play().running()
    show(play, Flag.DEVICE_COLLECTIVES)
    actions = play.say(ending(1, End.KILL, keep=True)) + show(play, Flag.DEVICE_COLLECTIVES)
    assert [action.ranks for action in actions if isinstance(action, AbortCommunicators)] == [[0, 1]]
    assert not killed(actions)
    play.now += waited
    assert killed(show(play, flags))


@pytest.mark.parametrize(("flags", "beat_age"), [(Flag(0), 0.0), (Flag.DEVICE_COLLECTIVES, 5.0)])
def test_ranks_without_a_device_or_that_cannot_answer_are_killed_at_once(flags, beat_age):
    play = Play().running()
    show(play, flags, beat_age)
    assert killed(play.say(ending(1, End.KILL, keep=True)))
