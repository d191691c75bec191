"""Records the newest checkpoint that the script has written by itself, and tells whether a restart will use it.

A `ScriptSaved` event has the `attempt` that has saved, and the `save` with its step and path.
"""

from dataclasses import replace
from enum import StrEnum

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.risks import NEWEST, OPTIMIZER_RESET
from zrun.decisions.events import ScriptSaved
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.state import AttemptRecord, Job
from zrun.decisions.transitions import LEAVING, Stage
from zrun.decisions.views.schema import SavedStatus


class Use(StrEnum):
    """What a restart does with the script's newest save."""

    LOADED = "loaded"
    UNKNOWN = "unknown"
    """zrun knows no way to make the script load it. The script may do so by itself."""
    IGNORED = "ignored"
    """The last restart has trained from the beginning."""
    OLDER = "older"
    """The last restart has loaded an older save than the newest."""
    REFUSED = "refused"
    """The script has accepted none of zrun's values for its resume option."""


def use_of_script_save(job: Job, event: ScriptSaved) -> Use:
    """Return what a restart would do with this save: the same as the newest attempt that ignored, refused or loaded."""
    for attempt in reversed(job.attempts):
        if attempt.number < event.attempt:
            break
        if attempt.started_over:
            return Use.IGNORED
        failures = job.incidents[attempt.incident - 1].failures if attempt.incident is not None else []
        if any(failure.code in (ErrorCode.OPTION_EXHAUSTED, ErrorCode.CLASS_REFUSED) for failure in failures):
            return Use.REFUSED
        if attempt.resume_checks.get(NEWEST) is False:
            return Use.OLDER
        # That risk ends an attempt before its first step, but shows that it has loaded the weights.
        has_loaded_weights = attempt.fatal_risk is not None and attempt.fatal_risk.code == OPTIMIZER_RESET
        if has_loaded_since(attempt, event) or has_loaded_weights:
            return Use.LOADED

    # No attempt has done any of these, so go by whether zrun knows how to make the script load the save.
    return Use.LOADED if event.save.resumable else Use.UNKNOWN


def has_loaded_since(attempt: AttemptRecord, event: ScriptSaved) -> bool:
    """Whether the attempt began after this save, and has resumed from a checkpoint of the script."""
    # zrun's own state is a checkpoint (`resumed_from`), or a snapshot in the memory of this node or of a peer.
    is_from_zrun = attempt.resumed_from is not None or attempt.resumed_tier in {"memory", "peer"}
    return bool(attempt.resumed_step) and not is_from_zrun and attempt.number > event.attempt


def has_resumed_at_unknown_step(attempt: AttemptRecord) -> bool:
    """Whether the attempt has loaded an earlier state whose step zrun does not know, as from a download."""
    has_loaded = attempt.protection is not None and bool(attempt.protection.has_loaded)
    return has_loaded and attempt.resumed_step is None and attempt.restored is None


def handle_script_save(context: EventContext, event: ScriptSaved) -> None:
    """Record a save that the script has finished, and release a signal that was held back for it."""
    job = context.job
    job.script_save = event
    job.script_saved_at = context.now
    job.script_save_count += 1
    # The origin is a checkpoint from before this job, with which the script began.
    job.script_origin = event.save.origin or job.script_origin
    if event.save.step > job.best_saved_step and not event.save.is_export:  # an export lacks the optimizer's state
        job.best_saved_step = event.save.step
        # A newer save counts as progress, even if an earlier attempt had trained further.
        if job.latest_attempt is not None and event.attempt == job.attempt:
            job.latest_attempt.has_newer_save = True

    # A script that is exiting announces no next save. A signal would only turn its own end into a preemption.
    is_exiting = not event.save.next_s and not event.save.obeys
    if job.pending_stop is not None and not is_exiting:
        if job.stage in LEAVING and job.pending_stop.hold_s:
            context.attribute_time(Stage.RUNNING)  # the script has trained throughout the wait
        job.pending_stop = replace(job.pending_stop, hold_s=0.0)


def script_checkpoint(job: Job) -> SavedStatus | None:
    """Describe the script's newest save. It has the key `use` unless a restart is known to load it."""
    if (latest := job.script_save) is None:
        return None
    view: SavedStatus = {"step": latest.save.step, "tier": "script", "path": latest.save.path}
    use = use_of_script_save(job, latest)
    return view if use is Use.LOADED else {**view, "use": use.value}
