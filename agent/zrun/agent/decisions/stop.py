"""Decides how an attempt stops on this node, and carries out requested saves, which use the same negotiation.

After every event, the node's state machine asks `wanted_ending` whether to stop. It then calls `drive_ending`, once any
diagnostics are collected. An Ending begins at one of three stages, and moves to the next when its time is up:

    End.SAVE   the ranks save and stop at a common step; skipped if one has failed or cannot save on request
    End.TERM   the ranks get SIGTERM
    End.KILL   the shim kills all of the job's processes

The agent proposes the common step in each rank's *control block*, the part of the heartbeat block that carries
requests. Stopping never relies on the ranks agreeing among themselves.

If a signal has caused the stop, such as Slurm's SIGUSR1, the script still gets that signal. Ranks that zrun saves for
pass it to the script's handler after the save (watch/rank/sigterm.py), set Flag.HANDED_OVER, and have the rest of the
time to end. Other ranks get it in place of SIGTERM.
"""

from typing import Final

from zrun.agent.decisions.actions import SignalRanks, WriteControlBlocks
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import NodeState
from zrun.agent.decisions.stop_step import drive_common, write_request
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.decisions.stop_step import RankPosition, StopProposal, advance_proposal, propose
from zrun.wire.order import End, Ending
from zrun.wire.report import Doing

IDLE_TERM_S: Final = 5.0
"""Time from SIGTERM to SIGKILL if the order specifies none."""
LAST_GRACE_S: Final = 1.0
"""The least time from SIGTERM to SIGKILL, even if the stop's time is already up."""
_LEFT_WAITING_S: Final = 30.0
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

    # The node's own reasons come before the coordinator's order: the agent must exit (`leave`), is partitioned
    # (`cut_off`), or is shutting down without a coordinator (`alone`).
    if state.leave:
        return Ending(End.KILL, 0.0, state.leave)
    if record.cut_off:
        return Ending(End.KILL, 0.0, record.cut_off)
    if state.alone is not None and state.doing != Doing.FINISHED and (order is None or order.ending is None):
        return state.alone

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


def cut_off(state: NodeState, why: str, unix: float) -> None:
    """Fence a partitioned node: kill its workers now, because the job may continue elsewhere."""
    record = state.record
    if state.doing in (Doing.IDLE, Doing.FINISHED) or record.cut_off:
        return
    record.cut_off = why
    record.lost_launch = None  # drop a failure to launch that was being held back, since the partition replaces it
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
        record.ending_until = max(record.ending_until, record.ending_since + ending.within_s)

    record.ending = ending
    if state.doing != Doing.STOPPING:
        state.transition(Doing.STOPPING)


def drive_ending(state: NodeState, ending: Ending) -> None:
    """Take the next step of a stop: negotiate a common step, signal the ranks, or kill them."""
    record = state.record
    if record.ending != ending or state.doing != Doing.STOPPING:
        begin_ending(state, ending)
    if record.killing:
        return

    living = record.living
    if ending.how == End.KILL or not living or _handlers_are_done(state):
        state.kill(ending.why)
    elif record.termed_at is not None:
        # The ranks already have their signal. A newer order can bring the kill forward, but not delay it.
        record.kill_at = min(record.kill_at, max(record.ending_until, record.termed_at + LAST_GRACE_S))
        if state.now >= record.kill_at:
            state.kill(f"{ending.why} (alive {state.now - record.termed_at:.1f} s after TERM)")
    elif ending.how == End.SAVE and _can_stop_together(state, living) and state.now < record.ending_until:
        # With several nodes, the step is negotiated through the coordinator.
        negotiate_step = drive_common if state.has_peers else drive_stop
        negotiate_step(state, StopKind.STOP, max(0.0, record.ending_until - state.now), ending.why)
    elif state.now >= record.ending_since + ending.hold_s or state.failures(failing=False):
        # If the script's own next save is due soon, the signal waits `hold_s` for it, unless a rank has failed.
        # `failing=False` leaves out exceptions that are still propagating, which the script may yet catch.
        _term(state, living, ending)


def _can_stop_together(state: NodeState, workers: list[WorkerRecord]) -> bool:
    """Whether a common step is reachable or reached: every rank handles stop requests and none has failed."""
    return all(worker.flags & _OBEYS_STOPS for worker in workers) and not state.failures(failing=False)


def _handlers_are_done(state: NodeState) -> bool:
    """Whether all ranks have entered the script's signal handler, and waiting for them is of no more use.

    That is so if the time is up, or if some ranks have exited and all others are stuck in a collective.
    """
    record = state.record
    if not all(Flag.HANDED_OVER in worker.flags for worker in record.workers.values()):
        return False
    if state.now >= record.ending_until:
        return True
    has_any_exited = len(record.living) < len(record.workers)
    return has_any_exited and all(_is_stuck_in_collective(worker, state.now) for worker in record.living)


def _is_stuck_in_collective(worker: WorkerRecord, now: float) -> bool:
    heartbeat = worker.heartbeat
    if not heartbeat or not (heartbeat.in_collective or heartbeat.device_stalled):
        return False
    return now >= heartbeat.coll_entered_at + _LEFT_WAITING_S


def _term(state: NodeState, living: list[WorkerRecord], ending: Ending) -> None:
    """Signal the ranks to end, and set the time at which they are killed."""
    record = state.record
    grace_s = max(record.ending_until - state.now, LAST_GRACE_S)
    record.termed_at = state.now
    record.kill_at = state.now + grace_s
    # A rank treats SIGTERM as a preemption unless its control block shows that zrun sent it. So first write a request
    # of the kind END there, which needs no step. `state.out` lists the actions that the agent is to carry out.
    record.ask = StopProposal(StopKind.END, record.next_sequence(), 0)
    state.out.append(WriteControlBlocks(record.ask, grace_s, ending.why))

    # A script that saves for itself gets the signal that zrun has received, since its handler may save on that one.
    zrun_saves = all(Flag.STOPS_AT_STEP in worker.flags or worker.stopped_at is not None for worker in living)
    signal_name = "TERM" if zrun_saves else ending.signal
    # WARNED means that the scheduler's warning signal has already reached a rank directly.
    if signal_name not in ("TERM", "INT") and all(Flag.WARNED in worker.flags for worker in living):
        # Their handler must not run twice. SIGCONT does nothing, but makes their exit count as caused by zrun.
        signal_name = "CONT"
    state.out.append(SignalRanks([worker.rank for worker in living], signal_name, ending.why))


def drive_stop(state: NodeState, kind: StopKind, within_s: float, why: str) -> None:
    """Negotiate the common step on a single node.

    `record.ask` holds the current proposal. With ranks in steps 41 and 42, successive calls do this:

    1. `propose` picks step 43, one after the furthest rank, and `write_request` puts it in the control blocks.
    2. Each rank that sees it in time acknowledges its sequence number as `ack_seq`, and waits at step 43.
    3. Once all have acknowledged it, `advance_proposal` confirms it, and the ranks act on it. If a rank has instead
       passed step 43 unawares, a later step is proposed under the next number, and the waiting ranks go on.
    """
    record = state.record
    positions = [
        RankPosition(worker.heartbeat.step, worker.heartbeat.ack_seq)
        for worker in record.workers.values()
        if worker.alive and worker.heartbeat is not None and Flag.STOPPED_SAFE not in worker.flags
    ]
    if not positions:
        return

    before = record.ask
    if before is None or before.kind != kind:
        record.ask = propose(positions, kind, record.next_sequence())
    else:
        record.ask = advance_proposal(before, positions)
    if record.ask != before:
        record.sequence = record.ask.sequence
        write_request(state, record.ask, within_s, why)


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

    # Requests are numbered. Clearing `ask` makes `drive_stop` begin a new proposal.
    if latest_request > state.save_taken and not record.saving:
        state.save_taken = latest_request
        record.saving = True
        record.ask = None
    if record.saving:
        drive_stop(state, StopKind.SAVE, SAVE_WAIT_S, "a save was requested")
