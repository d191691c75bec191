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
from zrun.wire.report import Doing

LEAVING_S: Final = 0.3
"""Time for a rank to exit with a final error report, once its exception is certain to be uncaught."""


def drive_phase(state: NodeState) -> None:
    """Move to FAILED if a rank has failed, or to RUNNING once all have started."""
    for worker, at in unwind_deadlines(state):
        # The rank's cleanup code may be blocked, so stop waiting for its final report. The exception in flight takes
        # the place of that report, and makes the rank count as failed.
        if state.now >= at:
            worker.error_report = worker.in_flight_error

    # An exit with code 0 is a failure, called early or premature, if other ranks still needed that rank. One sign of
    # that is that another rank has failed since.
    if state.doing in (*ACTIVE_STATES, Doing.FAILED):
        mark_premature_exits(state)
    if state.doing not in (Doing.SETUP, *ACTIVE_STATES):
        return
    if state.is_observe_only:
        _warn_of_exceptions(state)

    # The other sign is that the remaining ranks are still running at a deadline.
    for worker, at in early_exit_deadlines(state):
        worker.exited_early = state.now >= at

    # `failing=False` asks for definite failures only, without the exceptions that a script may still catch.
    if state.failures(failing=False):
        state.record.failed_at = state.now
        state.transition(Doing.FAILED)
    elif state.doing == Doing.STARTING and state.record.all_booted:
        state.transition(Doing.RUNNING)


def unwind_deadlines(state: NodeState) -> list[tuple[WorkerRecord, float]]:
    """List ranks that are still unwinding an uncaught exception, with the time at which they count as failed."""
    if state.doing not in (*ACTIVE_STATES, Doing.FAILED, Doing.STOPPING):  # the node has no ranks
        return []
    if state.record.is_kill_pending:  # the ranks are about to end anyway
        return []
    return [
        (worker, worker.known_uncaught_at + LEAVING_S)
        for worker in state.record.living_workers
        if worker.error_report is None
        and worker.known_uncaught_at is not None
        and worker.current_in_flight_error() is not None
    ]


def _warn_of_exceptions(state: NodeState) -> None:
    """Name the ranks that have raised but are still alive. An observed job fails only once they exit."""
    for worker in state.record.living_workers:
        report = worker.error_report
        if report and report.get("exception"):
            error = f"rank {worker.rank} raised {report['exception']} at {report.get('where') or 'an unknown line'}"
            state.record.warn(f"{error}; the job ends once its process has exited")


def drive_end_of_ranks(state: NodeState) -> None:
    """After all ranks have exited, kill torchrun and any leftovers, and only then report FINISHED."""
    record = state.record
    drive_lingering(state)  # ends idle processes that outlive their scripts

    if state.doing in (*ACTIVE_STATES, Doing.FAILED) and record.all_ended and not record.is_cleanup_done:
        state.kill("all ranks have ended")
    if state.doing in ACTIVE_STATES and record.all_ended and record.is_cleanup_done:
        state.transition(Doing.FINISHED)


def all_succeeded(state: NodeState) -> bool:
    """Whether every local rank has succeeded, so that losing the shim no longer matters."""
    if state.doing == Doing.FINISHED:
        return True
    return state.doing in ACTIVE_STATES and state.record.all_ended and not state.failures(failing=False)


def may_spare_strays(state: NodeState, *, is_sparing: bool) -> bool:
    """Whether what the script has left running may live on, because the job has succeeded as far as this node knows.

    `is_sparing` says that the previous kill has spared it. The end of the agent or of its order does not change that.
    """
    record = state.record
    order = state.order
    if not record.workers or not all(worker.finished for worker in record.workers.values()):
        return False
    if order is not None:
        if order.release:
            return order.succeeded
        is_replaced = order.run is not None and order.run.attempt > record.attempt
        if order.ending is not None or is_replaced:
            return False
    return is_sparing or record.ending is None


def has_finished_unasked(state: NodeState) -> bool:
    """Whether all ranks have succeeded during a stop of which they cannot have known.

    Code 0 alone does not show that. A signal from outside may have run the script's handler, or ended its data source.
    """
    record = state.record
    is_signal_held = record.ending is not None and record.ending.hold_s > 0
    if not is_signal_held or record.stop_proposal is not None or not record.all_ended:
        return False
    workers = [*record.workers.values(), *record.ranks.values()]
    if any(worker.handles_signals or Flag.TERM_SEEN in worker.flags for worker in workers):
        return False
    have_succeeded = all(worker.finished and worker.script_finished_unix for worker in record.workers.values())
    return bool(workers) and have_succeeded and not state.failures()
