"""Composes the line that zrun appends to a rank's log to explain its exit.

A rank that printed its own traceback only gets a pointer to the attempt's root cause, if that lies elsewhere.
"""

from zrun.agent.decisions.actions import AppendRankLog
from zrun.agent.decisions.attempt.rank_failure import failure_of
from zrun.agent.decisions.rank import WorkerRecord, ended_by_us
from zrun.agent.decisions.state import NodeState
from zrun.core.diagnosis.failure import Failure, FailureKind


def drive_last_lines(state: NodeState) -> None:
    """Emit one summary per exited rank, as soon as it is known."""
    ending = state.record.ending
    why = ending.why if ending is not None else ""
    # These are the node's ranks, or the script's own workers if their group has failed.
    for worker in state.record.accountable_workers.values():
        if worker.summary_written or worker.alive:
            continue
        failure = failure_of(worker, state.node, job_failing=True, why=why)
        is_blamed = ending is not None and worker.rank in ending.blamed
        text = last_line(worker, failure, why, over=state.record.is_cleanup_done, is_blamed=is_blamed)
        if text:
            worker.summary_written = True
            state.pending_actions.append(AppendRankLog(worker.rank, text))


def last_line(worker: WorkerRecord, failure: Failure | None, why: str, *, over: bool, is_blamed: bool) -> str:
    """Return the summary of a rank that has exited, or "" if there is nothing to add to its log so far.

    `why` is the reason for which the attempt ends, or "" if that is unknown. `over` says that all of the node's ranks
    have exited, and `is_blamed` that `why` is this rank's own failure.
    """
    because = f": {why}" if why else ""
    if worker.died_after_success and ended_by_us(worker):
        return "ended by zrun: the script finished but the process did not exit"
    if failure is None:
        return ""

    # The rank had reported its error, but zrun killed it before it could exit.
    if failure.kind in {FailureKind.RAISED, FailureKind.EXITED, FailureKind.OOM} and ended_by_us(worker):
        # `noticed` is a phrase such as "had caught ValueError: bad sample (data.py:10)".
        when = f"while it {failure.noticed}" if failure.noticed else "after its error, before it had exited"
        return f"ended by zrun {when}{because}"

    # The rank has reported no exception, so no traceback in its log explains the exit.
    if failure.exception is None and failure.message:
        return failure.message
    if failure.exception is None and failure.signal is not None:
        return f"killed by {failure.signal}, not by zrun"
    if worker.error_report is None and worker.exit_code:
        return f"exited with code {worker.exit_code}, not ended by zrun"

    # The rank's own error is in its log. Point to the root cause if that lies elsewhere.
    return f"exited on its own; the attempt ended because of {why}" if over and why and not is_blamed else ""
