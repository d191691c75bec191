"""Answers where a job would continue if it failed now. Every statement about resuming is made from this answer.

It counts only on what zrun has seen: a finished save, and a way to have it loaded. A restart may therefore do better
than the answer, but must not do worse.

`find_resume_point` takes the first of these that exists:

1. zrun's own state or the script's newest save, whichever a restart would prefer.
2. The checkpoint from before the job with which the first attempt began.
3. The start of the training, with the `Obstacle` to a resume.

An attempt's `protection` is what its ranks have reported: the kind of loop, who saves it, and whether it has loaded a
state. `job.script_save` is the script's newest save, with the attempt that has made it.
"""

from dataclasses import dataclass
from typing import Final

from zrun.core.diagnosis.risks import CHECKPOINT_DESTROYED
from zrun.core.resume_advice import advise_on_older_load, advise_on_unused_save
from zrun.core.resume_point import Obstacle, ResumeKind
from zrun.decisions.job.recovery.outside_ranks import has_outside_ranks
from zrun.decisions.job.recovery.script_saves import (
    Use,
    has_loaded_since,
    has_resumed_at_unknown_step,
    use_of_script_save,
)
from zrun.decisions.job.state import Job
from zrun.spec.job import JobSpec
from zrun.wire.report import Protection

_UNSEEN_SAVES: Final = frozenset({Obstacle.NO_KNOWN_WAY, Obstacle.NO_CHECKPOINT, Obstacle.NO_OPTIMIZER})
"""The obstacles that only say what zrun has not seen."""
_OWN_RESUME_ADVICE: Final = "If the script can resume by itself, make its command do so, or pass --restart-args."
_RESTART_ARGS_ADVICE: Final = "Once the script has saved with torch.save, a restart gets restart.args, and may resume."
_SESSION_ADVICE: Final = "With a Session or a save adapter in the script, zrun can save the training."
_NOT_IN_STATE: Final = {
    "state-not-saved": "some attributes",
    "state-unsavable": "some objects",
    "optimizer-not-saved": "an optimizer",
    "scheduler-not-saved": "a scheduler",
    "variable-not-saved": "a module or tensors of the loop",
    "counter-not-restored": "a counter",
}
"""What zrun's own state lacks, by the code of the *resume risk*: a rank's warning that a resume would be inexact."""
_NOT_IN_SCRIPT_SAVE: Final = {
    "weights-differ": "the trained weights",
    "generators-differ": "the random generators",
    "optimizer-differs": "the optimizer's state",
    "learning-rate-differs": "the learning rate",
    "batch-differs": "the position in the data",
    "loss-differs": "something that affects the loss",
}
"""What a resume from the script's checkpoint has been seen to lack, likewise."""


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """Where a restart would continue, with `step` steps counted as done.

    If it would start over, `obstacle` says why, and `path` may name a save of the script that zrun cannot count on.
    """

    source: ResumeKind
    step: int = 0
    tier: str = ""
    """For zrun's state: memory or disk."""
    path: str = ""
    how: str = ""
    """How the script would come to load its checkpoint."""
    missing: tuple[str, ...] = ()
    """What the resume is known not to restore, in words, such as "a scheduler"."""
    obstacle: Obstacle | None = None
    advice: str = ""
    """The one option that would help against the obstacle."""
    origin: str = ""
    """The checkpoint from before the job with which the script began. Its steps are not in `step`."""
    has_failed_start: bool = False
    """A restart has failed before its first step, perhaps inside the script's own load of `path`."""


def find_resume_point(job: Job, snapshot_step: int | None = None) -> ResumePoint | None:
    """Return where a restart would continue, or None if no attempt has trained or saved yet.

    Args:
        job: The job's state.
        snapshot_step: The step that every rank of the current attempt holds in memory, or 0. Without it, the answer
            is that for a job whose memory is gone.

    """
    has_work = job.checkpoints or job.script_save or any(attempt.has_trained for attempt in job.attempts)
    if job.spec is None or not has_work:
        return None

    zrun_point = find_state(job, snapshot_step)
    script_point = _find_script_checkpoint(job)
    if script_point is not None and zrun_point is not None and job.script_save is not None:
        # zrun's state is exact, so it may be worth repeating some steps. With a `lead` of 20, a state of step 100 is
        # preferred to the script's saves up to step 120. With None, the script's save is never certain to be chosen.
        lead = job.script_save.save.lead
        return script_point if lead is not None and script_point.step > zrun_point.step + lead else zrun_point
    return zrun_point or script_point or _find_initial_checkpoint(job) or _explain_starting_over(job, job.spec)


def find_state(job: Job, snapshot_step: int | None) -> ResumePoint | None:
    """Return the newest of zrun's own states that a restart may use."""
    current = job.latest_attempt
    # `state_refused` means that zrun has declined to resume the script's loop in that attempt. No state that was saved
    # until then will be restored.
    if current is None or current.state_refused:
        return None
    # A Session takes snapshots even with `checkpoint.resume: never`. But a restart loads nothing until the job's next
    # checkpoint has turned `job.resume` into "auto".
    if job.resume == "never":
        return None
    missing = _name_missing(job, _NOT_IN_STATE)
    # After a rollback, each attempt goes back to that step again, until the job has committed a new checkpoint.
    if job.rollback_step is not None:
        path = next((checkpoint.path for checkpoint in job.checkpoints if checkpoint.step == job.rollback_step), "")
        return ResumePoint(ResumeKind.ZRUN, job.rollback_step, "disk", path, missing=missing)

    points = []
    saved = job.newest_checkpoint
    if saved is not None and not _is_state_refused_after(job, saved.attempt):
        points.append(ResumePoint(ResumeKind.ZRUN, saved.step, "disk", saved.path, missing=missing))
    if snapshot_step is not None:
        # The snapshot that an attempt has resumed from stays until the attempt has taken its own.
        restored_step = current.resumed_step if current.resumed_tier in {"memory", "peer"} else 0
        points.append(ResumePoint(ResumeKind.ZRUN, snapshot_step or restored_step or 0, "memory", missing=missing))
    return max((point for point in points if point.step), key=lambda point: point.step, default=None)


def _is_state_refused_after(job: Job, attempt_number: int) -> bool:
    return any(attempt.state_refused for attempt in job.attempts if attempt.number > attempt_number)


def _find_script_checkpoint(job: Job) -> ResumePoint | None:
    """Return the script's newest save, if a restart is known to load it."""
    if job.script_save is None or use_of_script_save(job, job.script_save) is not Use.LOADED:
        return None

    save = job.script_save.save
    # The save itself may be known to lack something, and an earlier resume may have shown more. List each once.
    missing = dict.fromkeys(filter(None, (save.lacks, *_name_missing(job, _NOT_IN_SCRIPT_SAVE))))
    was_loaded = any(has_loaded_since(attempt, job.script_save) for attempt in job.attempts)
    how = "as the last restart did" if was_loaded else save.how
    return ResumePoint(
        ResumeKind.SCRIPT, save.step, path=save.path, how=how, missing=tuple(missing), origin=job.script_origin
    )


def _find_initial_checkpoint(job: Job) -> ResumePoint | None:
    """Return the checkpoint from which the job's first attempt began. A restart is given the same one."""
    # If any attempt has trained without a known resume, the next one may do so too.
    trained_attempts = [attempt for attempt in job.attempts if attempt.first_step]
    if not trained_attempts or not all(attempt.resumed_step for attempt in trained_attempts):
        return None

    # Only the job's very first attempt is sure to have loaded a checkpoint from before the job.
    first = trained_attempts[0]
    if first is not job.attempts[0] or first.resumed_tier != "disk" or first.resumed_step is None:
        return None
    # `resumed_from` is the checkpoint's path, if that is known.
    if first.resumed_from and first.protection is not None and first.protection.saver == "zrun":
        return ResumePoint(ResumeKind.ZRUN, first.resumed_step, "disk", first.resumed_from)
    return ResumePoint(ResumeKind.SCRIPT, first.resumed_step, path=first.resumed_from or "", how="as at its start")


def _explain_starting_over(job: Job, spec: JobSpec) -> ResumePoint:
    """Return the answer for a job that has nothing to resume from, with the reason and the remedy."""
    protection = (
        next((attempt.protection for attempt in reversed(job.attempts) if attempt.protection), None) or Protection()
    )
    save = job.script_save.save if job.script_save is not None else None
    # `use` is what a restart does with that save. IGNORED: the last restart has trained from the beginning. REFUSED:
    # the script has accepted none of zrun's values for its resume option.
    use = use_of_script_save(job, job.script_save) if job.script_save is not None else None
    is_plain = protection.loop == "plain"

    advice = ""
    has_failed_start = False
    zrun_is_saving = (
        protection.saver == "zrun" and job.latest_attempt is not None and not job.latest_attempt.state_refused
    )
    # If zrun saves this loop, its first save is simply still to come. The exception is a job that is over and has a
    # save of the script: the later branches then explain why that save does not help.
    if zrun_is_saving and not (job.has_ended and save is not None):
        obstacle = Obstacle.NOT_SAVED_YET
        advice = "" if job.has_ended else f"`zrun save {job.job}` saves it now."
    elif spec.observe:
        obstacle = Obstacle.OBSERVED
    elif spec.checkpoint.resume == "never":
        obstacle = Obstacle.NEVER
    elif save is not None and save.is_export and save.lacks:  # an export has the weights, but no optimizer
        obstacle = Obstacle.EXPORT
        advice = _SESSION_ADVICE if is_plain else ""
    elif use is Use.REFUSED:
        obstacle = Obstacle.NOT_ACCEPTED
    elif use is Use.OLDER:
        obstacle = Obstacle.OLDER
        advice = advise_on_older_load(
            save.checkpoint if save else "",
            has_restart_args=bool(spec.restart.args),
            is_command=spec.torchrun is not None,
        )
    elif save is not None and has_outside_ranks(job.attempts):
        obstacle = Obstacle.NO_KNOWN_WAY
        advice = "zrun passes it no checkpoint, because its process group has ranks outside this job."
    elif use is Use.UNKNOWN and _has_failed_start(job):  # nothing shows that the script lacks a way to resume
        obstacle = Obstacle.NO_KNOWN_WAY
        has_failed_start = True
    elif save is not None:
        obstacle = Obstacle.IGNORED if use is Use.IGNORED else Obstacle.NO_KNOWN_WAY
        advice = advise_on_unused_save(
            save.arguments,
            save.setting,
            save.checkpoint,
            has_restart_args=bool(spec.restart.args),
            is_command=spec.torchrun is not None,
        )
    elif any(risk.code == CHECKPOINT_DESTROYED for risk in job.resume_risks):
        obstacle = Obstacle.DESTROYED
    elif protection.loop == "no-optimizer":
        obstacle = Obstacle.NO_OPTIMIZER
        advice = _RESTART_ARGS_ADVICE if spec.restart.args else _OWN_RESUME_ADVICE
    else:
        obstacle = Obstacle.NO_CHECKPOINT
        # A user who has set `restart.args` expects the script to save, and needs no Session.
        advice = _SESSION_ADVICE if is_plain and not spec.restart.args else ""

    if obstacle in _UNSEEN_SAVES and any(map(has_resumed_at_unknown_step, job.attempts)):
        advice = "However, the script has resumed before in a way that zrun cannot follow, and may do so again."

    path = save.path if save else ""
    return ResumePoint(
        ResumeKind.START,
        path=path,
        obstacle=obstacle,
        advice=advice,
        origin=job.script_origin,
        has_failed_start=has_failed_start,
    )


def _has_failed_start(job: Job) -> bool:
    """Whether an attempt after the script's newest save has failed, and none has trained since that save."""
    if job.script_save is None:
        return False
    restarts = [attempt for attempt in job.attempts if attempt.number > job.script_save.attempt]
    has_failed = any(attempt.incident is not None for attempt in restarts)
    return has_failed and not any(attempt.has_trained for attempt in restarts)


def _name_missing(job: Job, by_code: dict[str, str]) -> tuple[str, ...]:
    codes = {risk.code for risk in job.resume_risks}
    return tuple(what for code, what in by_code.items() if code in codes)
