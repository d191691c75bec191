"""Stores what the ranks report in the record of their attempt.

A `note` is an event that a rank has written for its agent, such as `{"kind": "weights-checked", "equal": True}`.
core/ipc/events.py lists the keys of each kind.
"""

from typing import Final, cast

from zrun.agent.decisions.attempt.record import MAX_WARNINGS, AttemptRecord
from zrun.agent.decisions.rank import WorkerRecord
from zrun.core.ipc.events import RankEvent, RankEventKind
from zrun.core.ipc.first_steps import FIELDS
from zrun.core.ipc.heartbeat import StopKind
from zrun.wire.metrics import BadLoss, HealthySave, LossCourse, is_worth_reporting, parse_bad_loss, with_course
from zrun.wire.report import MAX_FILES, CheckpointInfo, Protection, ScriptSave
from zrun.wire.risks import parse_risk, should_add

MAX_CHECKPOINTS: Final = 8
MAX_PRUNED: Final = 64


def apply_rank_event(record: AttemptRecord, rank: int, note: RankEvent, now: float) -> None:
    """Apply a rank event. Unknown kinds are ignored for forward compatibility."""
    worker = record.worker(rank)
    # If the script has started ranks itself, their events arrive among its own, with their pid as `sender`.
    if "sender" in note:
        # If the sender's group is forgotten already, a throwaway record stands in for it.
        worker = record.child(note["sender"]) or WorkerRecord(rank)
        rank = worker.rank
    for group in record.groups:
        group.apply_event(worker, note, now)

    match note.get("kind"):
        case RankEventKind.ERROR_REPORT:
            worker.record_error(note, now)
        # An exception in flight is LEAVING once nothing can catch it. It is CAUGHT while an except clause runs, and
        # HANDLED once the script has gone on.
        case RankEventKind.LEAVING if worker.in_flight_error is not None and worker.known_uncaught_at is None:
            worker.known_uncaught_at = now
            worker.has_begun_leaving = True
            worker.is_in_except_clause = False
        case RankEventKind.CAUGHT:
            worker.known_uncaught_at = None
            worker.is_in_except_clause = True
        case RankEventKind.HANDLED:
            worker.mark_error_caught()
        case RankEventKind.SYNCHRONIZED:
            worker.last_gpu_sync = note
        case RankEventKind.THREAD_ENDED:
            worker.thread_error = note
        case RankEventKind.EVIDENCE:
            worker.evidence |= note["measurements"]

        # Resumes and saves
        case RankEventKind.SESSION:
            _take_resume(record, note)
            worker.record_restore(note)
        case RankEventKind.WEIGHTS_CHECKED:
            # It is None until the first rank reports. One rank whose weights differ makes it False for good.
            record.resume_verified = bool(note.get("equal")) and record.resume_verified is not False
        case RankEventKind.STATE_CHECKED:
            record.resume_agreed.add(str(note.get("part")))
        case RankEventKind.CHECKPOINT:
            _take_checkpoint(record, note)
        case RankEventKind.SCRIPT_SAVED:
            record.script_save = _parse_script_save(note)
            _close_save_request(record, record.script_save.step)
        case RankEventKind.SAVE_FOUND if "path" not in note:
            worker.found_save = None
        case RankEventKind.SAVE_FOUND if record.failed_at is None:  # after a crash, its arrival would be chance
            worker.found_save = _parse_script_save(note)
        case RankEventKind.PROTECTION:
            _take_protection(record, note)
        case RankEventKind.PRUNED:
            _take_pruned(record, note)
        case RankEventKind.DISPOSABLE:
            record.disposable_steps = [int(step) for step in note.get("pruned") or []]
        case RankEventKind.SAVE_FAILED:
            details = {key: note.get(key) for key in ("step", "error", "path", "disk_full")}
            record.save_failures = [*record.save_failures, {**details, "rank": rank}][-MAX_WARNINGS:]
            _close_save_request(record, int(note.get("step") or 0), saved=False)

        # The script's end, snapshots and stops
        case RankEventKind.FINISHED if not note.get("exit_code"):
            worker.script_finished_unix = float(note["at"])
            worker.handles_signals = bool(note.get("handles_signals"))
            if worker.in_flight_error is not None:
                worker.mark_error_caught()  # the script finished before the watcher saw the exception handled
        case RankEventKind.HOLDS | RankEventKind.HELD:
            worker.record_snapshot_event(note)
        case RankEventKind.STOPPED_AT:
            worker.stopped_at_step = int(cast("int", note["step"]))

        # What the script has set up: process groups, parts of the model, sockets and files
        case RankEventKind.GROUP:
            _take_process_group(record, worker, note)
        case RankEventKind.GROUP_ARGUMENTS:
            worker.group_arguments = str(note.get("arguments") or "")
        case RankEventKind.PIPELINE_STAGE:
            worker.pipeline_stages.add(int(note.get("index") or 0))
        case RankEventKind.SHARDED_MODULE:
            worker.sharded_modules[int(note.get("index") or 0)] = str(note.get("name"))
        case RankEventKind.BOUND:
            worker.bound_socket_inodes = [*worker.bound_socket_inodes, int(note.get("inode") or 0)][-MAX_FILES:]
        case RankEventKind.APPENDS:
            _take_append(record, note)

        # Measurements and warnings
        case RankEventKind.MEASURED:
            worker.step_measurements = {name: note.get(name) for name in FIELDS}
        case RankEventKind.RESUME_RISK if should_add(risk := parse_risk(note), record.resume_risks):
            record.resume_risks = [*record.resume_risks, risk]
        case RankEventKind.BAD_LOSS:
            _take_bad_loss(record, parse_bad_loss(rank, note))
        case RankEventKind.LOSS_COURSE:
            _take_loss_course(record, LossCourse(int(note.get("step") or 0), bool(note.get("finite"))))
        case RankEventKind.HEALTHY_SAVE:
            save = HealthySave(int(note.get("step") or 0), str(note.get("path")))
            _take_loss_course(record, LossCourse(finite=True, save=save))
        case RankEventKind.WARNING:
            record.warn(f"rank {rank}: {note.get('message')}")


def _take_process_group(record: AttemptRecord, worker: WorkerRecord, note: RankEvent) -> None:
    """Record a new process group by its numeric `code`. It is `whole` if it includes every rank."""
    code = int(note.get("code") or 0)
    worker.groups.add(code)
    if note.get("whole"):
        worker.whole_groups.add(code)
    else:
        worker.whole_groups.discard(code)

    worker.record_group(note)
    timeout_s = float(note.get("timeout_s") or 0.0)
    limit_s = float(note.get("limit_s") or 0.0)
    _take_group_timeout(record, timeout_s)
    record.collective_limit_s = max(record.collective_limit_s, limit_s)
    if timeout_s and limit_s:
        record.group_timeouts[code] = (timeout_s, limit_s)


def _take_bad_loss(record: AttemptRecord, loss: BadLoss) -> None:
    """Keep the attempt's first bad loss and its latest."""
    if is_worth_reporting(loss, record.bad_losses[-1] if record.bad_losses else None):
        record.bad_losses = [*record.bad_losses[:1], loss]


def _take_loss_course(record: AttemptRecord, course: LossCourse) -> None:
    """Add to the latest bad loss what has become of the loss since."""
    if record.bad_losses:
        record.bad_losses = [*record.bad_losses[:-1], with_course(record.bad_losses[-1], course)]


def _take_append(record: AttemptRecord, note: RankEvent) -> None:
    """Record a file's size before the first append, so that the agent can report the files that have grown.

    A file that the script has emptied itself gets None, and is not reported. Nor are the files beyond MAX_FILES.
    """
    path = str(note.get("path"))
    if note.get("emptied"):
        record.sizes_before_append[path] = None
    elif len(record.sizes_before_append) < MAX_FILES:
        record.sizes_before_append.setdefault(path, int(note.get("size") or 0))


def _take_group_timeout(record: AttemptRecord, seconds: float) -> None:
    """Record a process group's timeout, keeping the shortest."""
    if seconds > 0.0:  # 0 means unknown
        record.collective_timeout_s = min(seconds, record.collective_timeout_s or seconds)


def _take_resume(record: AttemptRecord, note: RankEvent) -> None:
    """Record where the training has resumed, from the first rank that says so, and how long it is."""
    if record.resumed_step is None:
        record.resumed_step = int(note.get("resumed_step") or 0)
        record.resumed_from = note.get("checkpoint")
        record.resumed_tier = str(note.get("tier") or "")
        record.skipped_saves = [
            {"path": str(save.get("path")), "reason": str(save.get("reason"))} for save in note.get("skipped") or []
        ]
    record.total_steps = int(note.get("total_steps") or record.total_steps)


def _parse_script_save(note: RankEvent) -> ScriptSave:
    return ScriptSave(
        step=int(note.get("step") or 0),
        path=str(note.get("path")),
        obeys=bool(note.get("obeys")),
        next_s=float(note.get("seconds") or 0.0),
        resumable=bool(note.get("resumable", True)),
        how=str(note.get("how") or ""),
        arguments=str(note.get("arguments") or ""),
        setting=str(note.get("setting") or ""),
        checkpoint=str(note.get("checkpoint") or ""),
        lacks=str(note.get("lacks") or ""),
        is_export=bool(note.get("is_export")),
        lead=note.get("lead", 0),
        ranks=int(note.get("ranks") or 0),
        expendable_steps=int(note.get("expendable_steps") or 0),
        origin=str(note.get("origin") or ""),
    )


def _take_protection(record: AttemptRecord, note: RankEvent) -> None:
    record.protection = Protection(
        saver=str(note.get("saver")),
        loop=str(note.get("loop")),
        has_loaded=note.get("has_loaded"),
        ranks=note.get("ranks", 0),
        global_batches=tuple(note.get("global_batches", ())),
        reread_s=note.get("reread_s", 0),
        missing=tuple(note.get("missing", ())),
        has_save_to_pass=note.get("has_save_to_pass", False),
        stop_reason=note.get("stop_reason", ""),
    )


def _take_pruned(record: AttemptRecord, note: RankEvent) -> None:
    deleted_steps = [int(old) for old in note.get("pruned") or []]
    deleted_earlier = [old for old in record.pruned_steps if old not in deleted_steps]
    record.pruned_steps = [*deleted_earlier, *deleted_steps][-MAX_PRUNED:]
    record.checkpoints = [info for info in record.checkpoints if info.step not in deleted_steps]


def _take_checkpoint(record: AttemptRecord, note: RankEvent) -> None:
    step = int(cast("int", note["step"]))
    saved = CheckpointInfo(
        step=step,
        batch=str(note.get("batch") or ""),
        path=str(note.get("path") or ""),
        bytes=int(note.get("bytes") or 0),
        seconds=float(note.get("seconds") or 0.0),
        blocked_s=float(note.get("blocked_s") or 0.0),
    )
    _take_pruned(record, note)
    # After a resume from an older checkpoint, a step whose checkpoint was deleted may be saved again.
    record.pruned_steps = [old for old in record.pruned_steps if old != step]
    record.checkpoints = [*(info for info in record.checkpoints if info.step != step), saved][-MAX_CHECKPOINTS:]
    _close_save_request(record, step)


def _close_save_request(record: AttemptRecord, step: int, *, saved: bool = True) -> None:
    """Close the open request for a save, if it was for this step or an earlier one.

    A failed save closes it too, so that the next request can be served.
    """
    proposal = record.stop_proposal
    if proposal is not None and proposal.kind == StopKind.SAVE and proposal.confirmed and proposal.step <= step:
        record.saved_at_step = step if saved else record.saved_at_step
        record.saving = False
