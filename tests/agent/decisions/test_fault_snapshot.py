"""The kill after a fault waits briefly for snapshots that are under way."""

from dataclasses import replace
from typing import Any

from tests.support.agent.node_machine import Play, ending, exited, heartbeat, killed

from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.agent.decisions.fault_snapshot import TIMEOUT_S
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import StopKind
from zrun.wire.order import End


def note(rank: int, kind: RankEventKind, **fields: Any) -> e.RankEventRead:
    return e.RankEventRead(rank, {"kind": kind.value, "at": 1.0, **fields})


def able() -> Play:
    play = Play().running()
    play.say(note(0, RankEventKind.HOLDS), note(1, RankEventKind.HOLDS))
    beat(play)
    return play


def beat(play: Play, *ranks: int) -> None:
    for rank in ranks or (0, 1):
        play.say(e.HeartbeatsRead({rank: replace(heartbeat(rank), watcher_ran_at=play.now)}))


def asked(out: list[a.NodeAction]) -> int:
    return sum(
        isinstance(action, a.WriteControlBlocks) and action.stop_proposal.kind == StopKind.HOLD for action in out
    )


def test_survivors_are_asked_once_and_ended_only_when_they_have_answered() -> None:
    play = able()
    out = play.say(exited(1, signal="SIGKILL"))
    assert asked(out) == 1
    assert not killed(play.say(ending(1, End.KILL)))
    out = play.say(note(0, RankEventKind.HELD))
    assert killed(out)
    assert not asked(out)


def test_the_wait_for_a_snapshot_is_bounded() -> None:
    play = able()
    play.say(exited(1, signal="SIGKILL"))
    asked_at = play.now
    assert not killed(play.say(ending(1, End.KILL)))
    until = play.machine.deadline()
    assert until is not None
    assert asked_at < until <= asked_at + TIMEOUT_S
    assert killed(play.at(until))


def test_a_snapshot_of_a_later_training_is_waited_for_too() -> None:
    play = able()
    play.say(note(0, RankEventKind.HELD), note(0, RankEventKind.HOLDS))
    assert not killed(play.say(exited(1, signal="SIGKILL"), ending(1, End.KILL)))
    assert killed(play.say(note(0, RankEventKind.HELD)))


def test_a_rank_that_stalls_is_not_waited_for() -> None:
    play = able()
    play.at(play.now + 5.0)
    assert killed(play.say(exited(1, signal="SIGKILL"), ending(1, End.KILL)))


def test_a_fault_on_another_node_waits_for_snapshots_and_a_stop_does_not() -> None:
    play = able()
    assert asked(play.say(ending(1, End.KILL, keep=True))) == 1
    play = able()
    out = play.say(ending(1, End.KILL))
    assert not asked(out)
    assert killed(out)


def test_ranks_without_snapshot_memory_are_terminated_as_usual() -> None:
    play = Play().running()
    out = play.say(exited(1, signal="SIGKILL"), ending(1, End.KILL))
    assert not asked(out)
    assert killed(out)


def test_a_rank_that_dies_instead_of_answering_is_not_waited_for() -> None:
    play = able()
    play.say(exited(1, signal="SIGKILL"), ending(1, End.KILL))
    assert killed(play.say(exited(0, signal="SIGSEGV")))
