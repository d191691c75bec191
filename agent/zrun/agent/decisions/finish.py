"""Moves an attempt to RUNNING, FAILED or FINISHED as its ranks start and end.

The node's state machine calls the `drive_*` functions after every event, and wakes up at the deadlines that are
computed here. A *worker* is the agent's record of one rank.
"""

from typing import Final

from zrun.agent.decisions.exits.lingering import drive_lingering
from zrun.agent.decisions.exits.premature import early_exit_deadlines, mark_premature_exits
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import ACTIVE_STATES, NodeState
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.order import End, Ending
from zrun.wire.report import Doing

LEAVING_S: Final = 0.3
"""Time for a rank to exit with a final error report, once its exception is certain to be uncaught."""
IDLE_CLEANUP_S: Final = 1.5
"""How long a rank that has raised may be idle before its kill. The agent needs less than this to see work."""
LONGEST_CLEANUP_S: Final = 10.0
LONGEST_SAVE_S: Final = 300.0
"""How long the kill after a fault waits for a healthy rank to finish the script's own save."""
_SILENT_SAVE_S: Final = 10.0
"""A saving rank may hold the GIL, and so miss heartbeats, for this long."""


def drive_phase(state: NodeState) -> None:
    """Move to FAILED if a rank has failed, or to RUNNING once all have started."""
    for worker, at in unwind_deadlines(state):
        # The rank's cleanup code may be blocked, so stop waiting for its final report. Its `candidate`, the exception
        # in flight, takes the place of that report, and makes the rank count as failed.
        if state.now >= at:
            worker.error_report = worker.candidate

    # An exit with code 0 is a failure, marked as `worker.early`, if other ranks still needed that rank. One sign of
    # that is that another rank has failed since.
    if state.doing in (*ACTIVE_STATES, Doing.FAILED):
        mark_premature_exits(state)
    if state.doing not in (Doing.SETUP, *ACTIVE_STATES):
        return
    if state.observing:  # the job runs under `--observe`
        _warn_of_exceptions(state)

    # The other sign is that the remaining ranks are still running at a deadline.
    for worker, at in early_exit_deadlines(state):
        worker.early = state.now >= at

    # `failing=False` asks for definite failures only, without the exceptions that a script may still catch.
    if state.failures(failing=False):
        state.record.failed_at = state.now
        state.transition(Doing.FAILED)
    elif state.doing == Doing.STARTING and state.record.all_booted:
        state.transition(Doing.RUNNING)


def unwind_deadlines(state: NodeState) -> list[tuple[WorkerRecord, float]]:
    """List ranks that are still unwinding an uncaught exception, with the time at which they count as failed."""
    if state.doing not in (*ACTIVE_STATES, Doing.FAILED, Doing.STOPPING) or state.record.killing:
        return []
    # `leaving_at` is when the exception became certain to be uncaught. It is fresh until the rank makes progress.
    return [
        (worker, worker.leaving_at + LEAVING_S)
        for worker in state.record.living
        if worker.error_report is None and worker.leaving_at is not None and worker.fresh_candidate() is not None
    ]


def _warn_of_exceptions(state: NodeState) -> None:
    """Name the ranks that have raised but are still alive. An observed job fails only once they exit."""
    for worker in state.record.living:
        report = worker.error_report
        if report and report.get("exception"):
            error = f"rank {worker.rank} raised {report['exception']} at {report.get('where') or 'an unknown line'}"
            state.record.warn(f"{error}; the job ends once its process has exited")


def drive_end_of_ranks(state: NodeState) -> None:
    """After all ranks have exited, kill torchrun and any leftovers, and only then report FINISHED."""
    record = state.record
    drive_lingering(state)  # ends idle processes that outlive their scripts

    # `swept` is set once the kill and the cleanup have finished.
    if state.doing in (*ACTIVE_STATES, Doing.FAILED) and record.all_ended and not record.swept:
        state.kill("all ranks have ended")
    if state.doing in ACTIVE_STATES and record.all_ended and record.swept:
        state.transition(Doing.FINISHED)


def all_succeeded(state: NodeState) -> bool:
    """Whether every local rank has succeeded, so that losing the shim no longer matters."""
    if state.doing == Doing.FINISHED:
        return True
    return state.doing in ACTIVE_STATES and state.record.all_ended and not state.failures(failing=False)


def cleanup_deadline(state: NodeState, ending: Ending | None) -> float | None:
    """Return until when a kill after a fault waits for ranks that complete their files, or None if it does not.

    A rank that raised still has to run its exit handlers and finalizers. It may also be stuck there. A healthy rank may
    be in the middle of the script's own save, which it cannot finish once it waits for the other ranks.
    """
    # `keep` marks a kill after a fault, which another attempt may follow.
    is_after_fault = ending is not None and ending.how == End.KILL and ending.keep
    if not is_after_fault or state.record.killing:
        return None

    record = state.record
    # A rank that has raised gets more time for as long as it shows work, up to a limit.
    times = [
        min(max(worker.raised_at, worker.worked_at) + IDLE_CLEANUP_S, worker.raised_at + LONGEST_CLEANUP_S)
        for worker in record.living
        if worker.raised_at is not None
    ]

    # The time for a save counts from the deadline for the ranks' snapshots after the fault.
    save_deadline = (record.snapshot_until or state.now) + LONGEST_SAVE_S
    for worker in (*record.living, *record.living_children):
        heartbeat = worker.heartbeat
        if heartbeat and Flag.SAVING in heartbeat.flags and not heartbeat.in_collective and not worker.raised_at:
            times.append(min(heartbeat.beat_at + _SILENT_SAVE_S, save_deadline))
    return max((at for at in times if state.now < at), default=None)
