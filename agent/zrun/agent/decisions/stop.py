"""Decides how an attempt stops on this node, and carries out requested saves, which use the same negotiation.

After every event, the node's state machine asks `wanted_ending` whether to stop. It then calls `drive_ending`, once any
diagnostics are collected. An Ending begins at one of three stages, and moves to the next when its time is up:

    End.SAVE   the ranks save and stop at a common step; skipped if one has failed or cannot save on request
    End.TERM   the ranks get SIGTERM
    End.KILL   the shim kills all of the job's processes

The agent proposes the common step (stop_step.py) in each rank's *control block*, the part of the heartbeat block that
carries requests. Stopping never relies on the ranks agreeing among themselves.
"""

from typing import Final

from zrun.agent.decisions.actions import SignalRanks, WriteControlBlocks
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import NodeState
from zrun.agent.decisions.stop_step import drive_common, drive_single_node
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.decisions.stop_step import StopProposal
from zrun.wire.order import End, Ending
from zrun.wire.report import Doing

IDLE_TERM_S: Final = 5.0
"""Time from SIGTERM to SIGKILL if the order specifies none."""
LAST_GRACE_S: Final = 1.0
"""The least time from SIGTERM to SIGKILL, even if the stop's time is already up."""
_WAIT_FOR_EXITED_PEER_S: Final = 30.0
"""How long ranks may wait for a peer that its signal handler has ended. torchrun gives ranks as long after a signal."""
_OBEYS_STOPS: Final = Flag.STOPS_AT_STEP | Flag.HANDED_OVER
"""A rank with either flag can save and stop at a requested step, or has already done so."""
SAVE_WAIT_S: Final = 60.0
"""How long a rank waits at the save step for confirmation that all ranks have seen the request."""


def wanted_ending(state: NodeState) -> Ending | None:
    """Return how the local processes should be stopped, or None if they should keep running.

    `order` is what the coordinator wants, and `record` describes the attempt on this node. So `order.ending` is a
    requested stop, and `record.ending` is the one that is already under way, if any.
    """
    order = state.order
    record = state.record
    if state.doing == Doing.IDLE:
        return None

    # These two reasons of the node's own override any order.
    if state.exit_reason:  # the agent itself must exit
        return Ending(End.KILL, 0.0, state.exit_reason)
    if record.partition_reason:
        return Ending(End.KILL, 0.0, record.partition_reason)

    # A node that shuts down without a coordinator stops its unfinished ranks itself, unless it has an order to stop.
    if state.ending_without_coordinator is not None and state.doing != Doing.FINISHED:
        is_stop_ordered = order is not None and order.ending is not None
        if not is_stop_ordered:
            return state.ending_without_coordinator

    if order is None:
        return record.ending
    if order.release:
        return Ending(End.KILL, 0.0, "the job is over")
    if order.ending is not None and order.attempt == record.attempt:
        return order.ending
    ordered_attempt = order.run.attempt if order.run is not None else order.attempt
    if ordered_attempt > record.attempt:
        return Ending(End.KILL, 0.0, f"replaced by attempt {ordered_attempt}")
    # An order to neither run nor end an attempt means that the node should be idle.
    if order.run is None and order.ending is None and record.ending is None:
        return Ending(End.TERM, IDLE_TERM_S, order.why or "the coordinator requested a stop")
    return record.ending


def fence_partitioned_node(state: NodeState, why: str, unix: float) -> None:
    """Have the ranks of a node that is cut off from the job killed now, because the job may continue elsewhere."""
    record = state.record
    if state.doing in (Doing.IDLE, Doing.FINISHED) or record.partition_reason:
        return
    record.partition_reason = why
    record.pending_launch_failure = None  # the partition is reported instead
    # If the attempt was already stopping or had failed, the partition is not the cause of its end.
    if state.doing != Doing.STOPPING and record.failed_at is None:
        record.node_failure = Failure(rank=-1, node=state.node, kind=FailureKind.NODE, at=unix, message=why)


def begin_ending(state: NodeState, ending: Ending) -> None:
    """Adopt this ending, and set its deadline."""
    record = state.record
    previous = record.ending
    if previous is None or previous.how != ending.how:
        record.ending_since = state.now
        record.ending_until = state.now + ending.within_s
    elif ending.within_s < previous.within_s:
        # A stop with 120 s of grace may come 200 s into a preemption's save. Counted from the preemption, its grace
        # would be over already, and the save would be cut off.
        record.ending_until = min(record.ending_until, state.now + ending.within_s)
    else:
        # The same kind of stop with as much time or more can only extend the deadline.
        record.ending_until = max(record.ending_until, record.ending_since + ending.within_s)

    record.ending = ending
    if state.doing != Doing.STOPPING:
        state.transition(Doing.STOPPING)


def drive_ending(state: NodeState, ending: Ending) -> None:
    """Take the next step of a stop: negotiate a common step, signal the ranks, or kill them."""
    record = state.record
    if record.ending != ending or state.doing != Doing.STOPPING:
        begin_ending(state, ending)
    if record.is_kill_pending:
        return

    living = record.living_workers
    if ending.how == End.KILL or not living or _handlers_are_done(state):
        state.kill(ending.why)
    elif record.term_signal_sent_at is not None:
        _kill_when_due(state, record.term_signal_sent_at, ending.why)
    elif ending.how == End.SAVE and _can_stop_together(state, living) and state.now < record.ending_until:
        # With several nodes, the step is negotiated through the coordinator.
        negotiate_step = drive_common if state.has_peers else drive_single_node
        negotiate_step(state, StopKind.STOP, max(0.0, record.ending_until - state.now), ending.why)
    elif state.now >= record.ending_since + ending.hold_s or state.failures(failing=False):
        # The signal is held back for `hold_s` if the script's own next save is due soon. Now that time is up, or a
        # rank has failed. `failing=False` leaves out exceptions that the script may yet catch.
        _signal_ranks(state, living, ending)


def _kill_when_due(state: NodeState, signalled_at: float, why: str) -> None:
    """Kill ranks that have outlived their signal. A newer order can bring the kill forward, but not delay it."""
    record = state.record
    record.kill_at = min(record.kill_at, max(record.ending_until, signalled_at + LAST_GRACE_S))
    if state.now >= record.kill_at:
        state.kill(f"{why} (alive {state.now - signalled_at:.1f} s after TERM)")


def _can_stop_together(state: NodeState, workers: list[WorkerRecord]) -> bool:
    """Whether a common step is reachable or reached: every rank handles stop requests and none has failed."""
    return all(worker.flags & _OBEYS_STOPS for worker in workers) and not state.failures(failing=False)


def _handlers_are_done(state: NodeState) -> bool:
    """Whether all ranks have entered the script's signal handler, and waiting for them is of no more use.

    If a signal has caused the stop, such as Slurm's SIGUSR1, a rank first saves. It then passes the signal to the
    script's handler (script_handlers.py), and sets Flag.HANDED_OVER. The handlers may run until the time is up, or
    until some ranks have exited and all others are stuck in a collective.
    """
    record = state.record
    if not all(Flag.HANDED_OVER in worker.flags for worker in record.workers.values()):
        return False
    if state.now >= record.ending_until:
        return True
    has_any_exited = len(record.living_workers) < len(record.workers)
    return has_any_exited and all(_is_stuck_in_collective(worker, state.now) for worker in record.living_workers)


def _is_stuck_in_collective(worker: WorkerRecord, now: float) -> bool:
    heartbeat = worker.heartbeat
    if not heartbeat or not heartbeat.may_wait_in_collective:
        return False
    return now >= heartbeat.coll_entered_at + _WAIT_FOR_EXITED_PEER_S


def _signal_ranks(state: NodeState, living: list[WorkerRecord], ending: Ending) -> None:
    """Signal the ranks to end, and set the time at which they are killed."""
    record = state.record
    grace_s = max(record.ending_until - state.now, LAST_GRACE_S)
    record.term_signal_sent_at = state.now
    record.kill_at = state.now + grace_s
    # A rank treats SIGTERM as a preemption unless its control block shows that zrun sent it. So first write a request
    # of the kind END there, which needs no step.
    record.stop_proposal = StopProposal(StopKind.END, record.next_sequence(), 0)
    state.pending_actions.append(WriteControlBlocks(record.stop_proposal, grace_s, ending.why))
    state.pending_actions.append(
        SignalRanks([worker.rank for worker in living], _choose_signal(living, ending), ending.why)
    )


def _choose_signal(living: list[WorkerRecord], ending: Ending) -> str:
    """Return the name of the signal that asks the ranks to end."""
    # If zrun does the saving, SIGTERM suffices. Otherwise the script gets the signal that zrun has received, such as
    # SIGUSR1, since its handler may save on that one.
    zrun_saves = all(Flag.STOPS_AT_STEP in worker.flags or worker.stopped_at_step is not None for worker in living)
    signal_name = "TERM" if zrun_saves else ending.signal
    # WARNED means that the scheduler's warning signal has already reached a rank directly.
    if signal_name not in ("TERM", "INT") and all(Flag.WARNED in worker.flags for worker in living):
        # Their handler must not run twice. SIGCONT does nothing, but makes their exit count as caused by zrun.
        return "CONT"
    return signal_name


def drive_save(state: NodeState) -> None:
    """Carry out requested saves one at a time, ending with the latest request."""
    record = state.record
    latest_request = state.order.save if state.order else 0
    if state.doing != Doing.RUNNING or not _can_stop_together(state, list(record.workers.values())):
        return
    if state.has_peers:
        if wanted_ending(state) is None:  # otherwise the common step is for a stop that awaits diagnostics
            drive_common(state, StopKind.SAVE, SAVE_WAIT_S, "a save was requested")
        return

    # Requests are numbered. Clearing `stop_proposal` makes `drive_single_node` begin a new proposal.
    if latest_request > state.last_save_request and not record.saving:
        state.last_save_request = latest_request
        record.saving = True
        record.stop_proposal = None
    if record.saving:
        drive_single_node(state, StopKind.SAVE, SAVE_WAIT_S, "a save was requested")
