"""Fills in a rank's Failure, once rank_failure.py has decided on its kind: where the rank was, and on which data."""

from dataclasses import replace
from typing import Final

from zrun.agent.decisions.exhaustion import blame_growth
from zrun.agent.decisions.rank import WorkerRecord, ended_by_us, killed_in_handler
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.measurements import Measurements
from zrun.core.ipc.events import RankEvent
from zrun.core.ipc.heartbeat import Phase
from zrun.core.strings.text import shorten_strings

LONGEST_LINE: Final = 4_000
"""Length limit for each of a failure's last lines. The log has the full text."""


def build_failure(
    worker: WorkerRecord, node: str, kind: FailureKind, at: float, report: RankEvent, message: str | None
) -> Failure:
    """Fill each field from the error report, which may be empty, or else from the heartbeat and the exit.

    `worker.post_mortem` has what the agent found out just after the exit, such as the stack of a fatal signal.
    """
    heartbeat = worker.heartbeat
    collective = None
    batch = None
    phase = None
    if heartbeat is not None:
        if heartbeat.may_wait_in_collective:
            collective = f"{heartbeat.coll_op} #{heartbeat.collectives_entered}"
        if heartbeat.batch is not None:
            batch = str(heartbeat.batch)
        phase = heartbeat.phase_name or heartbeat.phase.label

    exit_code, signal = _exit_status(worker, kind, report)
    related_exception = _describe_related_exception(worker, report)

    # `where` is the script's line, normally from the report. The agent's last stack dump gives another, `worker.where`.
    # That one is used if the report has none, or if the exception is only a related one: a rank that has caught an
    # error in line 40 may be stuck in line 55 by now.
    uses_stack_dump = bool(related_exception or not report.get("where"))
    where = report.get("where") or worker.where
    if uses_stack_dump and worker.where:
        where = worker.where

    failure = Failure(
        rank=worker.rank,
        node=node,
        kind=kind,
        at=at,
        exit_code=exit_code,
        signal=signal,
        exception=report.get("exception"),
        message=report.get("message") or message,
        where=where,
        traceback=report.get("traceback") or worker.post_mortem.stack or None,
        step=report.get("step") or (heartbeat.step if heartbeat and heartbeat.step else None),
        batch=report.get("batch") or batch,
        phase=report.get("phase") or phase,
        collective=report.get("collective") or collective,
        pid=worker.pid or None,
        noticed=related_exception,
        last_lines=shorten_strings(worker.last_lines[-50:], LONGEST_LINE),
        peak_rss_bytes=worker.post_mortem.peak_rss_bytes or None,
        memory_limit_bytes=worker.post_mortem.memory_limit_bytes or None,
        held_bytes=worker.post_mortem.held_bytes,
        full_disks=list(report.get("full_disks") or worker.post_mortem.full_disks),
        code=str(report.get("code") or ""),
        failed_ranks=list(report.get("failed_ranks") or []),
        changed_keys=list(report.get("changed_keys") or []),
        device_step=report.get("device_step") or (heartbeat.device_step if heartbeat else None) or None,
        # Within a step, this would always be the step before, and so is left out.
        completed_step=(heartbeat.completed_step or None) if heartbeat and heartbeat.phase is not Phase.STEP else None,
        after_step=report.get("after_step"),
        is_after_update=bool(report.get("is_after_update")),
        in_first_step=bool(report.get("in_first_step")),
        idle_after_step=report.get("idle_after_step"),
        has_nan_weights=bool(report.get("has_nan_weights")),
        sample=report.get("sample"),
        failed_read=report.get("failed_read"),
        step_data=report.get("step_data"),
        data=report.get("data"),
        epoch=report.get("epoch"),
        boundary=report.get("boundary"),
        measurements=_measurements(worker, report, uses_stack_dump=uses_stack_dump),
        outage=report.get("outage"),
        own_error=report.get("own_error"),
        conflict=report.get("conflict"),
    )
    return _correct_blamed_data(failure, worker, report)


def _exit_status(worker: WorkerRecord, kind: FailureKind, report: RankEvent) -> tuple[int | None, str | None]:
    """Return the exit code and the signal to show."""
    exit_code = worker.exit_code
    signal = worker.signal
    if ended_by_us(worker):  # the status after zrun's own kill says nothing about the failure
        exit_code = signal = None
    if kind is FailureKind.EARLY:  # the rank's script has ended without an error while the others went on
        exit_code = 0  # even if the process had not exited yet
        signal = None
    # A rank without a status gets the code with which its error would have ended it.
    if exit_code is None and signal is None and report:
        exit_code = report.get("exit_code") or (1 if report.get("exception") else None)
    return exit_code, signal


def _describe_related_exception(worker: WorkerRecord, report: RankEvent) -> str | None:
    """Describe an exception that may explain a stall, as in "had caught ValueError: bad row (train.py:40)".

    If the failure has an error `report`, only that exception is considered. Otherwise it may be one that has ended a
    thread, that was being handled, or that was caught in this step.
    """
    if report:
        # The reported exception is still in an except clause, from which the script might have continued.
        if worker.is_in_except_clause and report is worker.in_flight_error:
            return _describe_exception("was still handling", report)
        return None

    if (thread_error := worker.if_current_step(worker.thread_error)) is not None:
        return _describe_exception(f"had lost its thread {thread_error.get('thread') or '(unnamed)'} to", thread_error)
    # An outside signal, such as the OOM killer's, has ended the rank in an except clause.
    if killed_in_handler(worker) and (handled := worker.current_in_flight_error()) is not None:
        return _describe_exception("was still handling", handled)
    if (caught := worker.if_current_step(worker.caught_error)) is not None:
        return _describe_exception("had caught", caught)
    return None


def _describe_exception(how: str, event: RankEvent) -> str:
    error = ": ".join(str(event[key]) for key in ("exception", "message") if event.get(key)) or "an exit"
    return f"{how} {error}" + (f" ({event['where']})" if event.get("where") else "")


def _measurements(worker: WorkerRecord, report: RankEvent, *, uses_stack_dump: bool) -> Measurements:
    """Return the report's details for the diagnosis, and add those that the agent knows.

    `uses_stack_dump` means that the failure's line comes from the last stack dump, whose details then apply too.
    """
    measurements = worker.evidence | report.get("measurements", Measurements())
    if uses_stack_dump and worker.library_call:
        measurements["inside"] = worker.library_call
    if uses_stack_dump and worker.working:  # it was computing or using files, and not waiting
        measurements["working"] = True
    if worker.own_timeout is not None:  # as with `init_process_group(timeout=...)`
        measurements["timeout_s"], measurements["timeout_libraries"] = worker.own_timeout
    return measurements


def _correct_blamed_data(failure: Failure, worker: WorkerRecord, report: RankEvent) -> Failure:
    """A failure names the batch that the rank was processing. Replace or remove that where it would mislead."""
    # A DataLoader worker has died. The rank's own line and batch are only where it has noticed that.
    if report.get("in_worker"):
        failure = replace(failure, where=report.get("where"), batch=report.get("batch"))
    # Every rank raises for a bad loss, even if another rank's samples have caused it.
    if failure.code == ErrorCode.BAD_LOSS:
        failure = replace(failure, data=None)
    # No step is skipped for an error of zrun's, or for weights that an earlier step has spoiled.
    if failure.own_error is not None or failure.has_nan_weights:
        failure = replace(failure, step_data=None)
    failure = _locate_device_error(failure, worker.last_gpu_sync)
    # If a leak has used up a resource, such as memory or open files, that takes the blame instead of the data.
    failure = blame_growth(failure, report.get("shortages") or worker.post_mortem.shortages)

    # Keep the batch if it is a plausible cause. That includes a lack of GPU memory, because allocation is synchronous.
    if failure.batch_is_suspect or failure.code == ErrorCode.DEVICE_OOM:
        return failure
    # Otherwise naming it would mislead, as after a leak, or after a GPU error that may stem from an earlier batch.
    return replace(failure, batch=None, data=None)


def _locate_device_error(failure: Failure, announcement: RankEvent | None) -> Failure:
    """Add the step and the data of a GPU error, if they are known for certain.

    A GPU runs behind its host, so an error usually surfaces later than the step that caused it. In a *synchronized*
    step the rank waits for its GPU, and announces the step's data beforehand. An error there belongs to that step,
    whether the rank has raised or was aborted.
    """
    if announcement is None or failure.code != ErrorCode.DEVICE_ERROR:
        return failure
    if failure.step != announcement.get("step"):
        return failure  # the failed step was not the synchronized one
    if failure.phase not in {Phase.FIRST_STEP.label, Phase.STEP.label}:
        return failure  # an evaluation or a save after the step does not use the announced data

    return replace(
        failure,
        device_step=announcement.get("device_step"),
        step_data=announcement.get("step_data"),
        data=announcement.get("data"),
    )
