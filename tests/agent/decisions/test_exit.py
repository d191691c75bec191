"""What the node does about a process that outlives its script, and which signal ends a script."""

import pytest
from tests.support.agent.node_machine import Play, ending, exited, heartbeat

from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.agent.decisions.exits.last_writes import IDLE_CLEANUP_S, LONGEST_CLEANUP_S, LONGEST_SAVE_S
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.order import End, Ending, JobOrder


def beats(flags: Flag, worked_at: float = 0.0) -> e.HeartbeatsRead:
    return e.HeartbeatsRead({0: heartbeat(0, flags=flags, worked_at=worked_at), 1: heartbeat(1, flags=flags)})


def kills(actions: list[a.NodeAction]) -> bool:
    return any(isinstance(action, a.KillAll) for action in actions)


def test_the_exit_timeout_counts_from_the_last_sign_of_work() -> None:
    play = Play().running()
    play.say(beats(Flag.FINISHED), exited(1, 0), beats(Flag.FINISHED, worked_at=500.0))
    assert [type(action) for action in play.at(545.0)] == [a.Collect], "to name the rank's line"
    assert play.say(e.CollectEnded(0)) == []
    assert play.at(559.0) == []
    assert play.machine.deadline() == 560.0
    assert [type(action) for action in play.at(560.1)] == [a.Collect]
    assert kills(play.say(e.CollectEnded(0)))


@pytest.mark.parametrize(
    ("flags", "signal"), [(Flag.FINISHED, "SIGABRT"), (Flag.FINISHED | Flag.THREADS_JOINED, "SIGKILL")]
)
def test_a_death_that_may_have_cut_work_short_is_a_failure_even_after_the_scripts_end(flags: Flag, signal: str) -> None:
    play = Play().running()
    play.say(beats(flags), exited(0, signal=signal))
    assert play.kinds() == [FailureKind.SIGNALED]


def raised() -> Play:
    play = Play().running()
    report = {"kind": RankEventKind.ERROR_REPORT, "final": True, "exception": "ValueError", "at": 1000.0}
    play.say(e.RankEventRead(0, report))
    return play


def test_the_kill_after_a_fault_waits_until_the_rank_that_raised_has_exited() -> None:
    play = raised()
    assert not kills(play.say(ending(1, End.KILL, keep=True)))
    assert kills(play.say(exited(0, 1)))


@pytest.mark.parametrize("is_peer_killed", [False, True])
def test_after_a_peers_kill_it_waits_for_the_exit_handlers_but_not_for_the_teardown(is_peer_killed):
    play = raised()
    play.say(exited(1, signal="SIGKILL") if is_peer_killed else exited(1, 1))
    assert not kills(play.say(beats(Flag.THREADS_JOINED), ending(1, End.KILL, keep=True)))
    assert kills(play.say(beats(Flag.THREADS_JOINED | Flag.EXIT_HANDLERS_DONE))) == is_peer_killed


@pytest.mark.parametrize(("raises_after_s", "awaits_teardown"), [(0.01, True), (0.5, True), (0.9, False)])
def test_after_an_exception_only_a_rank_that_raised_at_its_peers_exit_loses_its_teardown(
    raises_after_s, awaits_teardown
):
    """Rank 0 exits a second after its exception. Rank 1 has the same bug, or loses its connection to rank 0."""
    play = raised()
    began = play.now
    play.say(ending(1, End.KILL, keep=True))
    play.at(began + raises_after_s)
    report = {"kind": RankEventKind.ERROR_REPORT, "final": True, "exception": "RuntimeError", "at": 1001.0}
    play.say(e.RankEventRead(1, report))
    play.at(began + 1.0)
    assert not kills(play.say(exited(0, 1), beats(Flag.THREADS_JOINED))), "its exit handlers or files are unfinished"
    assert kills(play.say(beats(Flag.THREADS_JOINED | Flag.EXIT_HANDLERS_DONE))) != awaits_teardown


@pytest.mark.parametrize(
    ("worked_s", "wait_s"), [(0, IDLE_CLEANUP_S), (3, 3 + IDLE_CLEANUP_S), (60, LONGEST_CLEANUP_S)]
)
def test_it_waits_only_while_that_rank_works_and_not_for_long(worked_s: float, wait_s: float) -> None:
    play = raised()
    began = play.now
    play.say(beats(Flag.ERROR_REPORT, began + worked_s), ending(1, End.KILL, keep=True))
    assert play.machine.deadline() == pytest.approx(began + wait_s)
    assert kills(play.at(began + wait_s + 0.01))


def saving(play: Play, flags: Flag = Flag.SAVING, **fields: float) -> list[a.NodeAction]:
    return play.say(e.HeartbeatsRead({0: heartbeat(0, flags=flags, **({"watcher_ran_at": play.now} | fields))}))


@pytest.mark.parametrize("end", ["done", "collective", "frozen", "endless"])
def test_a_healthy_rank_may_finish_its_save(end: str) -> None:
    play = Play().running()
    saving(play)
    assert not kills(play.say(exited(1, signal="SIGKILL"), ending(1, End.KILL, keep=True)))
    until = play.now + (LONGEST_SAVE_S - 6 if end == "endless" else 20)
    while play.now < until:
        assert not kills(play.at(play.now + 5) + saving(play))
    if end in ("frozen", "endless"):
        assert kills(play.at(play.now + (11 if end == "frozen" else 7)))
    else:
        assert kills(
            saving(play, Flag(0)) if end == "done" else saving(play, collectives_entered=9, collectives_finished=8)
        )


def test_an_immediate_stop_does_not_wait_for_it() -> None:
    assert kills(raised().say(ending(1, End.KILL)))


@pytest.mark.parametrize(("flags", "sent"), [(Flag(0), ["INT"]), (Flag.STOPS_AT_STEP, [])])
def test_only_a_script_that_zrun_does_not_save_for_gets_the_signal(flags: Flag, sent: list[str]) -> None:
    order = JobOrder(ending=Ending(End.SAVE, 120.0, "why", signal="INT"), attempt=1)
    out = Play().running().say(beats(flags), e.OrderReceived(order))
    assert [action.signal for action in out if isinstance(action, a.SignalRanks)] == sent
