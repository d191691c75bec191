"""Decides whether a rank has failed, and in which way. failure_details.py then fills in the Failure.

The first cause wins: an error reported before zrun signalled the rank remains its failure, whatever killed it later.
"""

from typing import Final

from zrun.agent.decisions.attempt.failure_details import build_failure
from zrun.agent.decisions.rank import WorkerRecord, ended_by_us, killed_in_handler
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.events import RankEvent
from zrun.core.ipc.heartbeat import Flag

OOM_NAMES: Final = ("OutOfMemoryError", "MemoryError")


def failure_of(worker: WorkerRecord, node: str, *, job_failing: bool, why: str) -> Failure | None:
    """Return the rank's failure, or None if it is healthy or succeeded.

    `job_failing` says that the attempt is failing already. `why` is zrun's reason for ending it, if it has one.
    """
    if Flag.HANDED_OVER in worker.flags:
        # The rank has saved for a stop, and zrun has passed the signal on to the script's handler. That may end the
        # rank in any way, even before its peers expect it.
        return None

    report = _error_to_blame(worker, job_failing=job_failing)
    # An error counts if it came before any signal from zrun, since a later one may be that signal's effect. It does not
    # count if the script had finished, and only its process failed to exit cleanly (`died_after_success`).
    if (
        report is not None
        and _precedes_signal(worker, float(report.get("at") or 0.0))
        and not worker.died_after_success
    ):
        return build_failure(worker, node, _classify_report(report, worker), float(report["at"]), report, None)

    if worker.exited_early:
        at = worker.left_unix or worker.script_finished_unix or worker.ended_unix
        return build_failure(
            worker, node, FailureKind.EARLY, at, {}, "exited with code 0 before the other ranks finished"
        )
    # A finished script has failed after all if zrun had to end its process in the middle of a save.
    if worker.died_after_success and worker.in_save and ended_by_us(worker):
        reason = "its last save had stalled and is incomplete: zrun ended the process"
        return build_failure(
            worker, node, FailureKind.HUNG, worker.ended_unix, {"code": ErrorCode.SAVE_CUT_OFF}, reason
        )

    if worker.alive or worker.died_after_success:
        return None
    kind, message = _classify_exit(worker, why)
    return None if kind is None else build_failure(worker, node, kind, worker.ended_unix, {}, message)


def _error_to_blame(worker: WorkerRecord, *, job_failing: bool) -> RankEvent | None:
    """Return the rank's final error report, or else an exception in flight, or else one from a background thread."""
    # An exception in flight might yet be caught. It counts only once the job is failing or the process has died.
    in_flight = None
    if (job_failing or not worker.alive) and not killed_in_handler(worker):
        in_flight = worker.current_in_flight_error()
    return worker.error_report or in_flight or _thread_error(worker)


def _thread_error(worker: WorkerRecord) -> RankEvent | None:
    """Return a background thread's exception if the process then failed by itself, not by an external signal."""
    # A process sends SIGABRT to itself, as when native code fails.
    failed_by_itself = not worker.alive and not ended_by_us(worker) and (worker.exit_code or worker.signal == "SIGABRT")
    event = worker.if_current_step(worker.thread_error) if failed_by_itself else None
    # The thread's report says nothing about the exit code of the process.
    return None if event is None else {**event, "exit_code": None}


def _precedes_signal(worker: WorkerRecord, at: float) -> bool:
    """Whether the Unix time `at` is before any signal from zrun."""
    return worker.signalled_unix is None or at <= worker.signalled_unix


def _classify_report(report: RankEvent, worker: WorkerRecord) -> FailureKind:
    name = str(report.get("exception") or "")
    if name.endswith(OOM_NAMES) or worker.oom or report.get("oom"):
        return FailureKind.OOM
    return FailureKind.RAISED if name else FailureKind.EXITED


def _classify_exit(worker: WorkerRecord, why: str) -> tuple[FailureKind | None, str | None]:
    """Return the kind of failure and the message for an exit that no error report explains."""
    if worker.exit_code == 0:
        return None, None
    if ended_by_us(worker):
        how = worker.signal or ("" if worker.exit_code is None else f"code {worker.exit_code}")
        return FailureKind.ENDED_BY_US, "ended by zrun" + (f" ({how})" if how else "") + (f": {why}" if why else "")
    if worker.oom:
        # The kernel kills with a signal. If the rank has exited without one, the victim was a child, such as a worker.
        whom = "" if worker.signal else "a child process was "
        return FailureKind.OOM, f"{whom}killed by the kernel: out of memory"
    if worker.signal is not None and worker.eviction_notice:
        return FailureKind.PREEMPTED, worker.eviction_notice
    if worker.signal is not None:
        return FailureKind.SIGNALED, f"killed by {worker.signal}, not by zrun"
    if worker.exit_code is None:
        return FailureKind.EXITED, "exited with an unknown status"
    return FailureKind.EXITED, None
