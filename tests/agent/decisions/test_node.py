"""The node state machine: events and times in, actions out."""

import itertools
import signal
from typing import Any

import pytest
from tests.support.agent.node_machine import Play, ending, exited, heartbeat, order

from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.agent.decisions.node import NodeMachine
from zrun.agent.decisions.snapshots import is_persisting, should_delay_requeue
from zrun.agent.decisions.state import KILLED_SETTLE_S
from zrun.agent.job.runner import limits_of
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.spec.job import JobSpec, Watchdog
from zrun.wire.order import End, Ending, JobOrder, LaunchPlan, Peer
from zrun.wire.report import Doing, Persisted


def test_an_attempt_waits_for_the_shim_and_is_seen_at_once() -> None:
    play = Play()
    (action,) = play.say(order(1))
    assert isinstance(action, a.EnsureShim)
    assert (play.doing, play.machine.state.newest_attempt_seen) == (Doing.STARTING, 1)
    assert play.say(order(1), order(1)) == []
    (start,) = play.say(e.ShimReady([]))
    assert isinstance(start, a.StartTorchrun)


def test_setup_comes_once_before_the_first_launch() -> None:
    play = Play(setup=True)
    (shim, setup) = play.say(order(1), e.ShimReady([]))
    assert isinstance(shim, a.EnsureShim)
    assert isinstance(setup, a.StartSetup)
    (start,) = play.say(e.SetupEnded(None))
    assert isinstance(start, a.StartTorchrun)


def test_setup_failure_is_a_failure_and_ends_in_idle() -> None:
    play = Play(setup=True)
    play.say(order(1), e.ShimReady([]))
    assert play.say(e.SetupEnded(Failure(-1, "a", FailureKind.SETUP, 1.0))) == []
    assert (play.doing, play.kinds()) == (Doing.FAILED, [FailureKind.SETUP])
    play.say(ending(1, End.KILL), e.CleanupFinished([]))
    assert play.doing == Doing.IDLE
    assert any(isinstance(action, a.StartSetup) for action in play.say(order(2)))


def test_an_abort_in_the_interpreters_teardown_is_a_warning_once_the_script_had_ended_well() -> None:
    play = Play().running()
    over = Flag.STOPS_AT_STEP | Flag.FINISHED | Flag.THREADS_JOINED
    play.say(
        e.HeartbeatsRead({0: heartbeat(0, flags=over), 1: heartbeat(1, flags=over)}),
        exited(0, 0),
        exited(1, signal="SIGABRT"),
    )
    play.say(e.CleanupFinished([]))
    assert (play.doing, play.kinds()) == (Doing.FINISHED, [])
    assert "rank 1: SIGABRT during interpreter teardown" in play.machine.state.record.warnings[0]


def test_an_abort_before_the_scripts_end_is_a_failure() -> None:
    play = Play().running()
    play.say(exited(1, signal="SIGABRT"))
    assert (play.doing, play.kinds()) == (Doing.FAILED, [FailureKind.SIGNALED])


def test_evidence_comes_before_the_first_signal() -> None:
    play = Play().running()
    (collect,) = play.say(exited(1, 1), ending(1, End.KILL, collect=4))
    assert collect == a.Collect(4, "evidence for incident 4")
    assert play.doing == Doing.FAILED
    assert isinstance(play.say(e.CollectEnded(4))[0], a.KillAll)
    play.say(e.CleanupFinished([]))
    assert (play.doing, play.machine.state.last_collected_incident) == (Doing.IDLE, 4)


def test_missing_evidence_does_not_block_termination() -> None:
    play = Play().running()
    play.say(ending(1, End.KILL, collect=4))
    due = play.machine.deadline()
    assert due is not None
    assert any(isinstance(action, a.KillAll) for action in play.at(due))


def test_term_becomes_kill_when_the_time_is_over() -> None:
    play = Play().running()
    pages, term = play.say(ending(1, End.TERM, 3.0))
    assert isinstance(pages, a.WriteControlBlocks)
    assert pages.stop_proposal.kind == StopKind.END
    assert term == a.SignalRanks([0, 1], "TERM", "why")
    due = play.machine.deadline()
    assert due is not None
    assert due == pytest.approx(play.now + 3.0)
    assert play.at(due - 0.01) == []
    assert isinstance(play.at(due)[0], a.KillAll)


def test_save_asks_all_ranks_for_one_step_and_confirms_it() -> None:
    play = Play().running()
    (pages,) = play.say(ending(1, End.SAVE))
    assert isinstance(pages, a.WriteControlBlocks)
    assert (pages.stop_proposal.step, pages.stop_proposal.confirmed) == (4, False)
    sequence = pages.stop_proposal.sequence
    assert (
        play.say(e.HeartbeatsRead({0: heartbeat(0, step=4, acknowledged_request_number=sequence), 1: heartbeat(1)}))
        == []
    )
    (pages,) = play.say(
        e.HeartbeatsRead(
            {
                0: heartbeat(0, step=4, acknowledged_request_number=sequence),
                1: heartbeat(1, step=4, acknowledged_request_number=sequence),
            }
        )
    )
    assert isinstance(pages, a.WriteControlBlocks)
    assert pages.stop_proposal.confirmed
    play.say(*(e.RankEventRead(rank, {"kind": "stopped-at", "step": 4}) for rank in (0, 1)))
    (kill,) = play.say(exited(0, 0), exited(1, 0))
    assert isinstance(kill, a.KillAll)
    play.say(e.CleanupFinished([]))
    assert (play.doing, play.machine.state.record.stopped_at_step, play.kinds()) == (Doing.IDLE, 4, [])


def handed_over(**second: Any) -> Play:
    """A stop for SIGUSR1, with 100 s of grace. Both ranks have given it to the script, which has left its loop."""
    play = Play().running()
    asked = Ending(End.SAVE, 100.0, "why", signal="USR1", signalled=True)
    (pages,) = play.say(e.OrderReceived(JobOrder(ending=asked, attempt=1)))
    assert isinstance(pages, a.WriteControlBlocks)
    assert pages.stop_proposal.signal == signal.SIGUSR1
    flags = Flag.STOPPED_SAFE | Flag.HANDED_OVER
    assert play.say(e.HeartbeatsRead({0: heartbeat(0, flags=flags), 1: heartbeat(1, flags=flags, **second)})) == []
    return play


def test_a_handler_has_the_rest_of_the_grace_and_may_end_its_rank_in_any_way() -> None:
    play = handed_over()
    assert play.say(exited(0, 143)) + play.at(play.now + 98.0) == []
    assert play.kinds() == []
    assert [type(action) for action in play.at(play.now + 2.0)] == [a.KillAll]


def test_a_rank_that_waits_for_one_that_its_handler_has_ended_does_not_get_the_whole_grace() -> None:
    play = handed_over(collectives_entered=1, coll_entered_at=11.0)
    assert play.at(50.0) == []
    assert [type(action) for action in play.say(exited(0, 0))] == [a.KillAll]


def test_save_without_session_is_a_term() -> None:
    play = Play().running()
    play.say(e.HeartbeatsRead({0: heartbeat(0, flags=Flag(0)), 1: heartbeat(1)}))
    assert any(isinstance(action, a.SignalRanks) for action in play.say(ending(1, End.SAVE)))


def test_a_save_whose_ranks_do_not_come_ends_in_term_and_kill() -> None:
    play = Play().running()
    play.say(ending(1, End.SAVE, 5.0))
    due = play.machine.deadline()
    assert due is not None
    assert any(isinstance(action, a.SignalRanks) for action in play.at(due))
    due = play.machine.deadline()
    assert due is not None
    assert any(isinstance(action, a.KillAll) for action in play.at(due))


@pytest.mark.parametrize(("second_request_s", "deadline_s"), [(200.0, 320.0), (550.0, 600.0)])
def test_a_shorter_grace_counts_from_its_own_request(second_request_s: float, deadline_s: float) -> None:
    play = Play().running()
    play.say(ending(1, End.SAVE, 600.0))
    started = play.now
    play.at(started + second_request_s)
    actions = play.say(ending(1, End.SAVE, 120.0)) + play.at(started + deadline_s - 1)
    assert not any(isinstance(action, a.SignalRanks | a.KillAll) for action in actions)
    assert any(isinstance(action, a.SignalRanks) for action in play.at(started + deadline_s + 1))


def test_an_exit_after_our_signal_is_secondary_and_an_earlier_exception_is_not() -> None:
    play = Play().running()
    words = {"kind": "last-words", "final": False, "exception": "ValueError", "message": "x", "at": 900.0, "step": 3}
    play.say(e.RankEventRead(1, words), ending(1, End.KILL), e.Signalled([0, 1], 950.0))
    play.say(exited(0, None, "SIGKILL"), exited(1, None, "SIGKILL"))
    assert play.kinds() == [FailureKind.RAISED, FailureKind.ENDED_BY_US]


def test_an_exception_that_was_handled_is_forgotten() -> None:
    play = Play().running()
    play.say(
        e.RankEventRead(1, {"kind": "last-words", "final": False, "exception": "KeyError", "at": 900.0, "step": 3})
    )
    play.say(e.HeartbeatsRead({0: heartbeat(0, step=5), 1: heartbeat(1, step=5)}), exited(0, 9))
    assert play.kinds() == [FailureKind.EXITED]


def test_what_was_in_flight_just_before_a_script_ended_well_is_no_failure() -> None:
    """Its last act was to catch something slowly: nobody looked again between that and the end."""
    play = Play().running()
    for rank in (0, 1):
        said = {"kind": "last-words", "final": False, "exception": "OSError", "at": 999.0, "step": 3}
        play.say(e.RankEventRead(rank, said), over(rank, 999.5))
    play.say(exited(0, 0), exited(1, 0))
    assert play.kinds() == []


def words(final: bool) -> e.RankEventRead:
    return e.RankEventRead(1, {"kind": "last-words", "final": final, "exception": "E", "at": 900.0, "step": 3})


def test_a_death_by_signal_is_settled_while_a_survivor_raises_and_unwinds() -> None:
    play = Play().running()
    outcry = {"kind": "last-words", "final": False, "exception": "RuntimeError", "at": 2000.0, "step": 3}
    play.say(exited(0, signal="SIGKILL"), e.RankEventRead(1, outcry))
    assert play.machine.state.failures()[0].signal == "SIGKILL"
    play.at(play.now + KILLED_SETTLE_S)
    assert play.machine.state.are_failures_settled


def test_a_failure_is_settled_soon_after_the_final_error_report() -> None:
    play = Play().running()
    play.say(words(final=True))
    assert (play.doing, play.machine.state.are_failures_settled) == (Doing.FAILED, False)
    play.at(play.now + 0.2)
    assert play.machine.state.are_failures_settled


def test_an_exception_still_in_flight_is_waited_for_a_second() -> None:
    play = Play().running()
    play.say(words(final=False), exited(0, 1))
    play.at(play.now + 0.8)
    assert not play.machine.state.are_failures_settled
    play.at(play.now + 0.2)
    assert play.machine.state.are_failures_settled
    assert len(play.kinds()) == 2


def test_a_new_attempt_ends_the_old_one_first() -> None:
    play = Play().running()
    (kill,) = play.say(order(2))
    assert isinstance(kill, a.KillAll)
    (start,) = play.say(e.CleanupFinished([]))
    assert isinstance(start, a.StartTorchrun)
    assert play.machine.state.record.attempt == 2


def test_an_attempt_that_is_over_is_not_begun_again() -> None:
    play = Play().running()
    play.say(ending(1, End.KILL), e.CleanupFinished([]))
    assert play.say(order(1)) == []
    assert play.doing == Doing.IDLE


def test_an_order_to_be_idle_for_an_attempt_never_begun_is_seen() -> None:
    play = Play()
    assert play.say(ending(3, End.KILL)) == []
    assert (play.doing, play.machine.state.newest_attempt_seen) == (Doing.IDLE, 3)


def test_a_port_taken_is_tried_three_times() -> None:
    play = Play()
    play.say(order(1), e.ShimReady([]), e.Launched([0, 1]))
    taken = e.TorchrunExited(1, None, 5.0, address_in_use=True, last_lines=["EADDRINUSE"])
    assert isinstance(play.say(taken)[0], a.StartTorchrun)
    assert isinstance(play.say(taken)[0], a.StartTorchrun)
    play.say(taken)
    assert (play.doing, play.kinds()) == (Doing.FAILED, [FailureKind.LAUNCH])


def test_torchrun_dying_under_its_ranks_is_a_failure() -> None:
    play = Play().running()
    play.say(e.TorchrunExited(None, "SIGKILL", 5.0, address_in_use=False, last_lines=[]))
    assert (play.doing, play.kinds()) == (Doing.FAILED, [FailureKind.SIGNALED])


def test_finished_is_reported_only_when_no_process_is_left() -> None:
    play = Play().running()
    (kill,) = play.say(exited(0, 0), exited(1, 0))
    assert isinstance(kill, a.KillAll)
    assert play.doing.value == "running"
    play.say(e.CleanupFinished([]))
    assert play.doing.value == "finished"
    play.say(e.OrderReceived(JobOrder(attempt=1, release=True)))
    (release,) = play.say(e.CleanupFinished([]))
    assert isinstance(release, a.Release)


def test_a_rank_that_writes_the_last_file_alone_is_waited_for() -> None:
    """Both did all steps; rank 1 is gone, rank 0 writes: not early after 5 s, but after exit_s."""
    play = Play().running()
    play.say(
        e.HeartbeatsRead({0: heartbeat(0, completed_step=3), 1: heartbeat(1, completed_step=3, flags=Flag.FINISHED)}),
        exited(1, 0),
    )
    play.at(play.now + 30.0)
    assert play.doing == Doing.RUNNING
    play.at(play.now + 31.0)
    assert play.kinds() == [FailureKind.EARLY]


@pytest.mark.parametrize(("saving", "kinds"), [(frozenset(), []), (frozenset({0}), [FailureKind.HUNG])])
def test_ending_an_idle_process_after_its_script_is_a_failure_only_during_a_save(saving, kinds) -> None:
    play = Play().running()
    play.say(e.HeartbeatsRead({rank: heartbeat(rank, flags=Flag.FINISHED) for rank in (0, 1)}), exited(1, 0))
    assert [type(action) for action in play.at(play.now + 61.0)] == [a.Collect]
    assert [type(action) for action in play.say(e.CollectEnded(0, {}, saving))] == [a.KillAll]
    play.say(e.Signalled([0], 999.0), exited(0, signal="SIGKILL"), e.CleanupFinished([]))
    assert (play.doing, play.kinds()) == (Doing.FAILED if kinds else Doing.FINISHED, kinds)


@pytest.mark.parametrize("patience_s", [None, 5.0, 3600.0])
def test_by_default_an_idle_process_is_named_within_a_minute_and_ended_after_ten(patience_s: float | None) -> None:
    play = Play()
    spec = JobSpec("toy", ["train.py"], watchdog=Watchdog(patience_s=patience_s))
    play.machine = NodeMachine("toy", "a", limits_of(spec, setup=False))
    play.running().say(e.HeartbeatsRead({rank: heartbeat(rank, flags=Flag.FINISHED) for rank in (0, 1)}))
    began = play.now
    assert play.at(began + 44.0) == []
    assert [type(action) for action in play.at(began + 46.0)] == [a.Collect]
    assert play.say(e.CollectEnded(0, {0: "train.py:25"}, calls={1: "filelock.acquire"})) == []
    assert play.at(began + 599.0) == []
    [warning] = play.machine.state.record.warnings
    assert "is idle: rank 0 at train.py:25, rank 1 at filelock.acquire; zrun ends it after 600 s" in warning
    assert [type(action) for action in play.at(began + 601.0)] == [a.Collect]
    assert play.at(began + 602.0) == [], "the kill waits for new stacks"
    assert [type(action) for action in play.say(e.CollectEnded(0, {0: "train.py:26"}))] == [a.KillAll]
    assert play.machine.state.record.warnings[1].endswith("killed at train.py:26")


def test_a_slow_upload_at_exit_is_named_once_and_left_alone_until_it_is_idle() -> None:
    play = Play().running()
    began = play.now
    actions = []
    for second in range(0, 1000, 5):
        play.now = began + second
        beats = {rank: heartbeat(rank, flags=Flag.FINISHED, worked_at=play.now) for rank in (0, 1)}
        if new_actions := play.say(e.HeartbeatsRead(beats)):
            actions += new_actions + play.say(e.CollectEnded(0, {0: "train.py:25", 1: "train.py:25"}))
    assert [type(action) for action in actions] == [a.Collect]
    [warning] = play.machine.state.record.warnings
    assert "is still busy: ranks 0-1 at train.py:25" in warning

    assert [type(action) for action in play.at(play.now + 31.0)] == [a.Collect]
    play.say(e.CollectEnded(0, {0: "train.py:30", 1: "train.py:30"}))
    assert "is idle: ranks 0-1 at train.py:30" in play.machine.state.record.warnings[1]


def test_a_collection_is_asked_for_once_however_often_the_order_comes() -> None:
    play = Play().running()
    again = order(1, collect=2)
    assert len(play.say(again, again, e.CollectEnded(2), again)) == 1


def test_a_dead_shims_attempt_is_over_when_its_successor_has_cleaned_up() -> None:
    play = Play().running()
    stop, shim = play.say(e.ShimLost())
    assert (stop.ranks, stop.signal) == ([0, 1], "STOP")
    assert isinstance(shim, a.EnsureShim)
    play.say(e.ShimReady([]))
    assert play.doing == Doing.IDLE


def test_successful_ranks_stay_successful_if_their_shim_dies_during_or_after_cleanup() -> None:
    play = Play().running()
    (kill,) = play.say(exited(0, 0), exited(1, 0), e.TorchrunExited(0, None, 1000.0, False, []))
    assert isinstance(kill, a.KillAll)
    for _ in range(2):  # first it dies before it has answered, then when all is over
        (shim,) = play.say(e.ShimLost())
        assert isinstance(shim, a.EnsureShim)
        play.say(e.ShimReady([]))
        assert (play.doing, play.kinds()) == (Doing.FINISHED, [])


def test_a_node_that_ran_the_job_before_is_not_idle_until_a_shim_has_ended_what_was_left() -> None:
    play = Play()
    (shim,) = play.say(e.PreviousAgentFound())
    assert isinstance(shim, a.EnsureShim)
    assert play.doing == Doing.STOPPING
    assert play.say(order(2)) == []
    (start,) = play.say(e.ShimReady(["process 7 cannot be killed"], ["shared memory psm_1"]))
    assert isinstance(start, a.StartTorchrun)
    assert play.machine.state.left_behind == ["process 7 cannot be killed"]


def test_a_cleanup_shim_that_cannot_start_does_not_block_the_node() -> None:
    play = Play()
    play.say(e.PreviousAgentFound(), e.LaunchRefused(Failure(-1, "a", FailureKind.LAUNCH, 1.0, message="no memory")))
    assert (play.doing, play.machine.state.left_behind) == (Doing.IDLE, ["no memory"])


def test_an_unkillable_process_is_reported_until_it_exits_even_in_the_next_attempt() -> None:
    play = Play().running()
    play.say(ending(1, End.KILL), e.CleanupFinished(["process 7 cannot be killed"], ["shared memory psm_1"]))
    state = play.machine.state
    assert (play.doing, state.left_behind, state.removed_leftovers) == (
        Doing.IDLE,
        ["process 7 cannot be killed"],
        ["shared memory psm_1"],
    )
    play.say(order(2))
    assert (state.left_behind, state.removed_leftovers) == (["process 7 cannot be killed"], [])
    play.say(e.StuckProcessExited([], ["shared memory psm_2"]))
    assert (play.doing, state.left_behind, state.removed_leftovers) == (Doing.STARTING, [], ["shared memory psm_2"])


@pytest.mark.parametrize("events", list(itertools.permutations(range(5), 5)))
def test_no_sequence_of_orders_causes_an_illegal_transition(events: tuple[int, ...]) -> None:
    choices = [order(1), ending(1, End.SAVE), ending(1, End.KILL, collect=1), order(2), ending(2, End.TERM)]
    play = Play().running()
    for number in events:
        play.say(
            choices[number],
            e.CleanupFinished([]),
            e.CollectEnded(1),
            e.HeartbeatsRead({0: heartbeat(0), 1: heartbeat(1)}),
        )
        play.machine.deadline()


def last_words(**more: Any) -> dict[str, Any]:
    return {"kind": "last-words", "at": 999.0, "final": True, "step": 3, **more}


@pytest.mark.parametrize(
    ("said", "kind", "code"),
    [
        ({"exit_code": 75, "exception": None}, FailureKind.EXITED, 75),
        ({"exit_code": 1, "exception": "ValueError"}, FailureKind.RAISED, 1),
        ({"exception": "ValueError"}, FailureKind.RAISED, 1),
    ],
)
def test_our_signal_is_not_the_exit_cause_of_a_rank_that_sent_its_final_report(
    said: dict[str, Any], kind: FailureKind, code: int
) -> None:
    play = Play().running()
    play.say(
        e.RankEventRead(1, last_words(**said)), exited(0, 1), e.Signalled([1], 1000.0), exited(1, signal="SIGKILL")
    )
    (failure,) = [f for f in play.machine.state.failures() if f.rank == 1]
    assert (failure.kind, failure.exit_code, failure.signal) == (kind, code, None)


def test_an_external_signal_after_the_error_report_is_preserved() -> None:
    play = Play().running()
    play.say(e.RankEventRead(1, last_words(exit_code=1, exception="ValueError")), exited(1, signal="SIGABRT"))
    (failure,) = play.machine.state.failures()
    assert (failure.exit_code, failure.signal) == (None, "SIGABRT")


def test_a_rank_terminated_by_zrun_reports_its_location_and_no_signal() -> None:
    play = Play().running()
    play.say(exited(0, 1), ending(1, End.KILL, collect=2), e.CollectEnded(2, {1: "train.py:7", 5: "x.py:1"}))
    play.say(e.Signalled([1], 999.0), exited(1, signal="SIGKILL"))
    (failure,) = [f for f in play.machine.state.failures() if f.rank == 1]
    assert (failure.kind, failure.signal, failure.exit_code) == (FailureKind.ENDED_BY_US, None, None)
    assert (failure.message, failure.where) == ("ended by zrun (SIGKILL): why", "train.py:7")
    assert set(play.machine.state.record.workers) == {0, 1}


def test_setup_that_takes_too_long_is_ended_once() -> None:
    play = Play(setup=True)
    play.machine.state.setup_s = 5.0
    play.say(order(1), e.ShimReady([]))
    due = play.machine.deadline()
    assert due is not None
    assert play.at(due - 0.01) == []
    assert play.at(due) == [a.EndSetup("did not finish within 5 s (watchdog.setup)")]
    assert (play.at(due + 1), play.machine.deadline()) == ([], None)
    play.say(e.SetupEnded(Failure(-1, "a", FailureKind.SETUP, 1.0)), e.CleanupFinished([]))
    assert (play.doing, play.kinds()) == (Doing.FAILED, [FailureKind.SETUP])
    assert any(isinstance(action, a.KillAll) for action in play.say(ending(1, End.KILL)))


def test_setup_runs_again_only_if_the_job_came_with_other_commands() -> None:
    play = Play(setup=True)
    play.say(order(1), e.ShimReady([]), e.SetupEnded(None), ending(1, End.KILL), e.CleanupFinished([]))
    play.say(e.SpecChanged(setup=False, setup_s=None, exit_s=9.0))
    assert isinstance(play.say(order(2))[0], a.StartTorchrun)
    play.say(ending(2, End.KILL), e.CleanupFinished([]), e.SpecChanged(setup=True, setup_s=None, exit_s=9.0))
    assert isinstance(play.say(order(3))[0], a.StartSetup)


def test_checkpoints_that_were_pruned_are_reported_and_listed_no_more() -> None:
    play = Play().running()
    for step, pruned in ((1, []), (2, []), (3, [1]), (1, [2]), (4, None)):
        note = {"kind": "checkpoint", "step": step, "batch": "", "path": "/x", "bytes": 1, "seconds": 0.1}
        play.say(e.RankEventRead(0, note if pruned is None else {**note, "pruned": pruned}))
    record = play.machine.state.record
    assert [info.step for info in record.checkpoints] == [3, 1, 4]
    assert record.pruned_steps == [2]


def echo(rank: int, at: float, text: str = "Connection closed by peer") -> e.RankEventRead:
    said = {"kind": "last-words", "final": True, "exception": "RuntimeError", "message": text, "at": at, "step": 3}
    return e.RankEventRead(rank, said)


def over(rank: int, at: float) -> e.RankEventRead:
    return e.RankEventRead(rank, {"kind": "finished", "exit_code": 0, "at": at})


def test_a_rank_that_exited_0_before_another_failed_is_reported() -> None:
    play = Play().running()
    play.say(exited(1, 0), echo(0, 1000.03))
    left, other = play.machine.state.failures()
    assert (left.rank, left.kind, left.at, left.exit_code) == (1, FailureKind.EARLY, 1000.0, 0)
    assert (other.rank, other.kind, play.doing) == (0, FailureKind.RAISED, Doing.FAILED)


def test_an_early_exit_is_reported_while_the_process_is_still_exiting() -> None:
    play = Play().running()
    play.say(over(1, 999.9), echo(0, 999.95))
    assert [(f.rank, f.kind, f.at) for f in play.machine.state.failures()] == [
        (1, FailureKind.EARLY, 999.9),
        (0, FailureKind.RAISED, 999.95),
    ]
    play.say(ending(1, End.KILL), e.Signalled([0, 1], 999.99), exited(1, signal="SIGKILL"))
    assert play.kinds()[0] == FailureKind.EARLY


def test_an_early_exit_is_reported_even_if_seen_after_the_secondary_failures() -> None:
    play = Play().running()
    play.say(echo(0, 999.9), exited(1, 0))
    assert play.kinds() == [FailureKind.RAISED, FailureKind.EARLY]


@pytest.mark.parametrize(("at", "text"), [(999.5, "Connection closed by peer"), (1005.1, "no such file: a.csv")])
def test_an_exit_after_a_failure_or_long_before_it_is_not_reported(at: float, text: str) -> None:
    play = Play().running()
    play.say(exited(1, 0), echo(0, at, text))
    assert play.kinds() == [FailureKind.RAISED]


def test_an_old_exit_is_reported_when_a_rank_finds_its_peer_gone() -> None:
    play = Play().running()
    play.say(exited(1, 0), echo(0, 1120.0))
    assert play.kinds() == [FailureKind.EARLY, FailureKind.RAISED]


def test_an_exit_at_a_safe_point_or_after_the_last_step_is_not_reported() -> None:
    safe = Play().running()
    flags = Flag.STOPS_AT_STEP | Flag.STOPPED_SAFE
    safe.say(e.HeartbeatsRead({0: heartbeat(0), 1: heartbeat(1, flags=flags)}), exited(1, 0), echo(0, 1000.1))
    assert safe.kinds() == [FailureKind.RAISED]
    done = Play().running()
    done.say(
        e.HeartbeatsRead({r: heartbeat(r, step=10, completed_step=10) for r in (0, 1)}), exited(1, 0), echo(0, 1000.1)
    )
    assert done.kinds() == [FailureKind.RAISED]


def test_ranks_killed_by_the_shim_of_a_stalled_agent_are_a_node_failure() -> None:
    play = Play().running()
    play.say(e.AgentStalled(3.0, 999.0), exited(0, signal="SIGKILL"), echo(1, 999.5), exited(1, signal="SIGKILL"))
    assert play.kinds() == [FailureKind.NODE, FailureKind.ENDED_BY_US, FailureKind.ENDED_BY_US]
    (node, *_) = play.machine.state.failures()
    assert (node.rank, node.message) == (-1, "the agent on a was unresponsive for 3 s, so its shim killed the workers")
    play.say(e.ShimLost(), e.ShimReady([]))
    assert (play.doing, play.kinds()[0]) == (Doing.IDLE, FailureKind.NODE)


def test_a_draining_node_saves_by_itself_without_an_order() -> None:
    play = Play().running()
    (pages,) = play.say(e.GracefulShutdown(30.0, "no coordinator"))
    assert isinstance(pages, a.WriteControlBlocks)
    assert (pages.stop_proposal.kind, play.doing) == (StopKind.STOP, Doing.STOPPING)
    assert play.machine.deadline() == pytest.approx(play.now + 30.0)
    play = Play().running()
    play.say(e.GracefulShutdown(30.0, "no coordinator"), ending(1, End.KILL, 0.0))
    assert play.machine.state.record.is_kill_pending, "one came back in time, and its word counts"


WRITE_ORDER = e.OrderReceived(JobOrder(attempt=1, persist=1))
WRITTEN = e.SnapshotPersisted(Persisted(0, attempt=1, step=2))
OUT_OF_TOUCH = e.OutlookChanged(is_out_of_touch=True)


def with_snapshot_on_two_nodes():
    peers = [Peer("a"), Peer("b")]
    plan = LaunchPlan(attempt=1, node_rank=0, nnodes=2, nproc=2, master_addr="m", master_port=0, peers=peers)
    play = Play().running()
    play.say(e.OrderReceived(JobOrder(run=plan, attempt=1)))
    play.say(e.HeartbeatsRead({rank: heartbeat(rank, snapshot_step=2, memory_bytes=10**9) for rank in (0, 1)}))
    return play


def writing_unasked():
    play = with_snapshot_on_two_nodes()
    assert play.say(OUT_OF_TOUCH) == [], "ranks that still train are left alone"
    actions = play.say(e.Partitioned("cut off", 1.0), e.CleanupFinished([]))
    assert isinstance(actions[-1], a.PersistSnapshot)
    return play


def test_a_node_without_coordinator_writes_its_snapshot_once_and_holds_the_requeue_until_then():
    assert should_delay_requeue(with_snapshot_on_two_nodes().machine.state)
    assert not should_delay_requeue(Play().running().machine.state)
    play = writing_unasked()
    assert should_delay_requeue(play.machine.state)
    assert play.say(WRITTEN, e.TimeUp()) == []
    assert not should_delay_requeue(play.machine.state)


@pytest.mark.parametrize("has_saved", [False, True])
def test_a_leaving_node_writes_unless_its_ranks_have_saved(has_saved):
    play = with_snapshot_on_two_nodes()
    for worker in play.machine.state.record.workers.values():
        worker.stopped_at_step = 3 if has_saved else None
    play.say(ending(1, End.KILL), e.CleanupFinished([]))
    assert not is_persisting(play.machine.state)
    play.say(e.OutlookChanged(is_leaving=True))
    assert is_persisting(play.machine.state) is not has_saved


@pytest.mark.parametrize("events", [(WRITE_ORDER, WRITTEN), (WRITTEN, WRITE_ORDER)])
def test_an_unasked_write_answers_a_later_order(events):
    play = writing_unasked()
    assert play.say(*events) == []
    assert play.machine.state.persist_result == Persisted(1, attempt=1, step=2)


def test_a_new_attempt_does_not_wait_for_the_writer():
    assert [type(action) for action in writing_unasked().say(order(2))] == [a.CancelPersist, a.StartTorchrun]


def test_an_unasked_write_on_stalled_storage_ends():
    play = writing_unasked()
    assert play.machine.deadline() == pytest.approx(play.now + 800)
    assert play.at(play.now + 801) == [a.CancelPersist("the time for it ran out")]
    assert (is_persisting(play.machine.state), play.machine.deadline()) == (False, None)


def writes(actions):
    return [action.beside_ranks for action in actions if isinstance(action, a.PersistSnapshot)]


def early_order(how):
    return e.OrderReceived(JobOrder(ending=Ending(how, 600.0, "why"), attempt=1, persist_early=True))


@pytest.mark.parametrize(("newest_step", "further_writes"), [(2, []), (3, [False])])
@pytest.mark.parametrize("events", [(WRITE_ORDER, WRITTEN), (WRITTEN, WRITE_ORDER)])
def test_an_early_write_answers_the_order_unless_a_newer_snapshot_has_followed(events, newest_step, further_writes):
    play = with_snapshot_on_two_nodes()
    assert writes(play.say(early_order(End.SAVE), e.TimeUp())) == [True]
    play.say(e.HeartbeatsRead({rank: heartbeat(rank, snapshot_step=newest_step) for rank in (0, 1)}))
    assert writes(play.say(early_order(End.KILL), e.CleanupFinished([]), *events)) == further_writes
    if further_writes:
        play.say(e.SnapshotPersisted(Persisted(0, attempt=1, step=3)))
    assert play.machine.state.persist_result == Persisted(1, attempt=1, step=newest_step)


def test_an_early_write_is_cancelled_once_the_ranks_have_saved():
    play = with_snapshot_on_two_nodes()
    play.say(early_order(End.SAVE))
    for worker in play.machine.state.record.workers.values():
        worker.stopped_at_step = 3
    assert play.say(e.TimeUp(), e.TimeUp()) == [a.CancelPersist("the ranks have saved")]


@pytest.mark.parametrize(("kill", "expected"), [(early_order(End.KILL), [False]), (ending(1, End.KILL), [])])
def test_only_a_job_that_is_ending_writes_during_a_slow_exit(kill, expected):
    play = with_snapshot_on_two_nodes()
    assert writes(play.say(kill)) == []
    assert writes(play.machine.handle(e.TimeUp(), play.machine.state.now + 2)) == expected
