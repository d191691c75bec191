"""Ranks that are unwinding an exception: when they count as failed, and their exit summaries."""

from typing import Any

import pytest
from tests.support.agent.node_machine import Play, ending, exited, heartbeat

from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.core.diagnosis.failure import FailureKind
from zrun.wire.order import End, Ending, JobOrder
from zrun.wire.report import Doing


def note(kind: str, rank: int = 1, **more: Any) -> e.RankEventRead:
    words = {"exception": "ValueError", "message": "x", "where": "train.py:9", "at": 900.0, "step": 3, "final": False}
    return e.RankEventRead(rank, {"kind": kind, **(words if kind in ("last-words", "thread-ended") else {}), **more})


class Told(Play):
    """Also keeps what ranks' logs are told."""

    def __init__(self) -> None:
        super().__init__()
        self.told: dict[int, str] = {}

    def say(self, *events: e.NodeEvent) -> list[a.NodeAction]:
        out: list[a.NodeAction] = []
        for event in events:
            self.now += 0.1
            out += self.machine.handle(event, self.now)
        self.told |= {action.rank: action.text for action in out if isinstance(action, a.AppendRankLog)}
        return [
            action for action in out if not isinstance(action, a.LogTransition | a.LogSpareFailure | a.AppendRankLog)
        ]


def test_an_uncaught_exception_fails_the_rank_without_waiting_for_its_cleanup() -> None:
    play = Play().running()
    play.say(note("last-words"), note("leaving"))
    assert (play.doing, play.kinds()) == (Doing.RUNNING, [])
    due = play.machine.deadline()
    assert due is not None
    assert due == pytest.approx(play.now + 0.3)
    play.at(due - 0.01)
    assert play.doing == Doing.RUNNING
    play.at(due)
    assert (play.doing, play.kinds()) == (Doing.FAILED, [FailureKind.RAISED])
    assert play.machine.state.failures()[0].at == 900.0
    assert play.machine.deadline() is None


def test_other_ranks_do_not_wait_for_the_final_error_report() -> None:
    play = Play().running()
    play.say(note("last-words"), note("leaving"))
    play.at(play.now + 0.3)
    assert not play.machine.state.are_failures_settled
    play.at(play.now + 0.2)
    assert play.machine.state.are_failures_settled


def test_a_rank_that_may_still_catch_its_exception_has_not_failed() -> None:
    play = Play().running()
    play.say(note("last-words"))
    play.at(play.now + 60)
    assert (play.doing, play.machine.deadline()) == (Doing.RUNNING, None)


def test_a_handled_exception_terminates_and_blames_no_rank() -> None:
    play = Play().running()
    play.say(note("last-words"), note("leaving"), note("handled"))
    play.at(play.now + 60)
    assert play.doing == Doing.RUNNING
    play.say(exited(0, 1))
    assert [failure.rank for failure in play.machine.state.failures()] == [0]


def test_reaching_a_later_step_means_the_exception_was_handled() -> None:
    play = Play().running()
    play.say(note("last-words"), note("leaving"), e.HeartbeatsRead({0: heartbeat(0), 1: heartbeat(1, step=4)}))
    play.at(play.now + 60)
    assert (play.doing, play.machine.deadline()) == (Doing.RUNNING, None)


def test_a_common_stop_step_is_abandoned_once_a_rank_cannot_reach_it() -> None:
    play = Play().running()
    play.say(ending(1, End.SAVE), note("last-words"), note("leaving"))
    due = play.machine.deadline()
    assert due is not None
    out = play.at(due)
    assert [action.signal for action in out if isinstance(action, a.SignalRanks)] == ["TERM"]
    assert play.kinds() == [FailureKind.RAISED]


def test_a_second_exception_is_evaluated_separately() -> None:
    play = Play().running()
    play.say(note("last-words"), note("leaving"), note("last-words", at=950.0))
    play.at(play.now + 60)
    assert play.doing == Doing.RUNNING


def test_the_final_error_report_replaces_the_provisional_one() -> None:
    play = Play().running()
    play.say(note("last-words"), note("leaving"))
    play.at(play.now + 0.3)
    play.say(note("last-words", final=True, message="whole", exit_code=1), exited(1, 1))
    (failure,) = play.machine.state.failures()
    assert (failure.message, failure.exit_code, failure.at) == ("whole", 1, 900.0)


def test_an_exception_of_a_thread_is_the_cause_of_an_exit_with_a_code_and_of_nothing_else() -> None:
    play = Play().running()
    play.say(note("thread-ended", thread="prefetch"))
    assert play.doing == Doing.RUNNING
    play.say(exited(1, 3))
    (failure,) = play.machine.state.failures()
    assert (failure.kind, failure.exception, failure.exit_code) == (FailureKind.RAISED, "ValueError", 3)
    play = Play().running()
    play.say(note("thread-ended", thread="prefetch"), exited(1, signal="SIGKILL"))
    assert play.kinds() == [FailureKind.SIGNALED]


def test_each_survivors_log_ends_with_the_rank_that_failed() -> None:
    play = Told().running()
    assert isinstance(play, Told)
    play.say(note("last-words"), note("leaving"))
    play.at(play.now + 0.3)
    play.say(ending(1, End.KILL), e.Signalled([0, 1], 950.0))
    play.say(exited(0, signal="SIGKILL"), exited(1, signal="SIGKILL"), e.CleanupFinished([]))
    assert play.told == {
        0: "ended by zrun (SIGKILL): why",
        1: "ended by zrun after its error, before it had exited: why",
    }


def test_a_caught_exception_is_noted_but_is_not_a_cause() -> None:
    play = Told().running()
    play.say(note("last-words"), note("handled"), ending(1, End.KILL), e.Signalled([0, 1], 950.0))
    play.say(exited(0, signal="SIGKILL"), exited(1, signal="SIGKILL"))
    assert play.kinds() == [FailureKind.ENDED_BY_US, FailureKind.ENDED_BY_US]
    noticed = {failure.rank: failure.noticed for failure in play.machine.state.failures()}
    assert noticed == {0: None, 1: "had caught ValueError: x (train.py:9)"}


def test_a_rank_in_an_except_clause_is_reported_once_the_others_fail() -> None:
    play = Told().running()
    play.say(note("last-words"), note("leaving"), note("caught"))
    play.at(play.now + 60)
    assert play.doing == Doing.RUNNING
    play.say(ending(1, End.KILL), e.Signalled([0, 1], 950.0))
    play.say(exited(0, signal="SIGKILL"), exited(1, signal="SIGKILL"))
    first, _ = play.machine.state.failures()
    assert (first.rank, first.noticed) == (1, "was still handling ValueError: x (train.py:9)")
    assert isinstance(play, Told)
    assert play.told[1] == "ended by zrun while it was still handling ValueError: x (train.py:9): why"


def test_an_external_kill_is_noted_in_the_ranks_log() -> None:
    play = Told().running()
    play.say(exited(1, signal="SIGKILL"))
    assert isinstance(play, Told)
    assert play.told == {1: "killed by SIGKILL, not by zrun"}
    play.say(exited(0, 7), e.CleanupFinished([]))
    assert play.told[0] == "exited with code 7, not ended by zrun"


def test_a_secondary_failure_is_annotated_with_the_rank_that_failed_first() -> None:
    play = Told().running()
    play.say(note("last-words", rank=0, final=True), exited(0, 1), ending(1, End.KILL))
    play.say(exited(1, signal="SIGKILL"), e.CleanupFinished([]))
    assert isinstance(play, Told)
    assert play.told[0] == "exited on its own; the attempt ended because of why"


def test_a_blamed_rank_is_not_pointed_to_its_own_error() -> None:
    play = Told().running()
    order = JobOrder(ending=Ending(End.KILL, 10.0, "why", blamed=(0,)), attempt=1)
    play.say(note("last-words", rank=0, final=True), exited(0, 1), e.OrderReceived(order))
    play.say(exited(1, signal="SIGKILL"), e.CleanupFinished([]))
    assert isinstance(play, Told)
    assert play.told.keys() == {1}


def test_a_successful_rank_gets_no_log_note() -> None:
    play = Told().running()
    play.say(exited(0, 0), exited(1, 0), e.CleanupFinished([]))
    assert isinstance(play, Told)
    assert play.told == {}


def handling(collectives: int) -> Play:
    """Rank 1 has caught an exception, and has done so many collectives since."""
    play = Play().running()
    play.say(note("last-words", step=0), note("leaving"), note("caught"))
    play.say(
        e.HeartbeatsRead({1: heartbeat(1, step=0, collectives_finished=2)}),
        e.HeartbeatsRead({1: heartbeat(1, step=0, collectives_finished=2 + collectives)}),
    )
    return play


def test_a_signal_from_outside_is_not_blamed_on_what_the_rank_had_caught() -> None:
    """`except ImportError:` may well be where the whole training runs."""
    play = handling(1)
    play.say(exited(1, signal="SIGKILL"))
    (failure,) = (one for one in play.machine.state.failures() if one.rank == 1)
    assert (failure.kind, failure.exception) == (FailureKind.SIGNALED, None)
    assert failure.noticed == "was still handling ValueError: x (train.py:9)"


@pytest.mark.parametrize(("collectives", "failed"), [(5, {0, 1}), (50, {0})])
def test_training_inside_an_except_clause_means_the_exception_was_handled(collectives: int, failed: set[int]) -> None:
    play = handling(collectives)
    play.say(exited(0, 7))
    assert {failure.rank for failure in play.machine.state.failures()} == failed
