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

import shlex
from dataclasses import dataclass
from typing import Final

from zrun.core.resume_point import Obstacle, ResumeKind
from zrun.decisions.job.membership.nodes import members
from zrun.decisions.job.recovery.script_saves import Use, has_loaded_since, use_of_script_save
from zrun.decisions.job.state import AttemptRecord, Job
from zrun.spec.job import JobSpec
from zrun.wire.report import Protection, ScriptSave

_SESSION_ADVICE: Final = "With a Session or a save adapter in the script, zrun can save the training."
_NOT_IN_STATE: Final = {
    "state-not-saved": "some attributes",
    "state-unsavable": "some objects",
    "optimizer-not-saved": "an optimizer",
    "scheduler-not-saved": "a scheduler",
}
"""What zrun's own state lacks, by the code of the *resume risk*: a rank's warning that a resume would be inexact."""
_NOT_IN_SCRIPT_SAVE: Final = {
    "weights-differ": "the exact weights",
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
    return zrun_point or script_point or _find_starting_point(job) or _explain_start(job, job.spec)


def find_state(job: Job, snapshot_step: int | None) -> ResumePoint | None:
    """Return the newest of zrun's own states that a restart may use."""
    current = job.current
    # `state_refused` means that zrun has declined to resume the script's loop in that attempt. No state that was saved
    # until then will be restored.
    if current is None or current.state_refused:
        return None
    missing = _name_missing(job, _NOT_IN_STATE)
    # After a rollback, each attempt goes back to that step again, until the job has committed a new checkpoint.
    if job.rollback_step is not None:
        path = next((checkpoint.path for checkpoint in job.checkpoints if checkpoint.step == job.rollback_step), "")
        return ResumePoint(ResumeKind.ZRUN, job.rollback_step, "disk", path, missing=missing)

    points = []
    saved = job.newest_checkpoint
    if saved is not None and not any(
        attempt.state_refused for attempt in job.attempts if attempt.number > saved.attempt
    ):
        points.append(ResumePoint(ResumeKind.ZRUN, saved.step, "disk", saved.path, missing=missing))
    if snapshot_step is not None:
        # The snapshot that an attempt has resumed from stays until the attempt has taken its own.
        restored_step = current.resumed_step if current.resumed_tier in {"memory", "peer"} else 0
        points.append(ResumePoint(ResumeKind.ZRUN, snapshot_step or restored_step or 0, "memory", missing=missing))
    return max((point for point in points if point.step), key=lambda point: point.step, default=None)


def _find_script_checkpoint(job: Job) -> ResumePoint | None:
    """Return the script's newest save, if a restart is known to load it."""
    if job.script_save is None or use_of_script_save(job, job.script_save) is not Use.LOADED:
        return None

    save = job.script_save.save
    missing = dict.fromkeys(filter(None, (save.lacks, *_name_missing(job, _NOT_IN_SCRIPT_SAVE))))
    was_loaded = any(has_loaded_since(attempt, job.script_save) for attempt in job.attempts)
    how = "as the last restart did" if was_loaded else save.how
    return ResumePoint(
        ResumeKind.SCRIPT, save.step, path=save.path, how=how, missing=tuple(missing), origin=job.script_origin
    )


def _find_starting_point(job: Job) -> ResumePoint | None:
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


def _explain_start(job: Job, spec: JobSpec) -> ResumePoint:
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
    zrun_is_saving = protection.saver == "zrun" and job.current is not None and not job.current.state_refused
    # Once the job is over, zrun will save nothing more. If the script has saved, explain why that does not help.
    if zrun_is_saving and not (job.over and save is not None):
        obstacle = Obstacle.NOT_SAVED_YET
        advice = "" if job.over else f"`zrun save {job.job}` saves it now."
    elif spec.observe:
        obstacle = Obstacle.OBSERVED
    elif spec.checkpoint.resume == "never":
        obstacle = Obstacle.NEVER
    elif save is not None and save.is_export and save.lacks:  # an export has the weights, but no optimizer
        obstacle = Obstacle.EXPORT
        advice = _SESSION_ADVICE if is_plain else ""
    elif use is Use.REFUSED:
        obstacle = Obstacle.NOT_ACCEPTED
    elif save is not None:
        obstacle = Obstacle.IGNORED if use is Use.IGNORED else Obstacle.NO_KNOWN_WAY
        advice = _suggest_arguments(spec, save, is_ignored=use is Use.IGNORED)
    elif protection.loop == "no-optimizer":
        obstacle = Obstacle.NO_OPTIMIZER
        advice = "If the script can resume by itself, make its command do so."
    else:
        obstacle = Obstacle.NO_CHECKPOINT
        # A user who has set `restart.args` expects the script to save, and needs no Session.
        advice = _SESSION_ADVICE if is_plain and not spec.restart.args else ""

    path = save.path if save else ""
    return ResumePoint(ResumeKind.START, path=path, obstacle=obstacle, advice=advice, origin=job.script_origin)


def _suggest_arguments(spec: JobSpec, save: ScriptSave, *, is_ignored: bool) -> str:
    """Advise the user to name the arguments with which the script resumes. `save.arguments` is zrun's guess."""
    setting = "restart.args: " if spec.torchrun is None else "--restart-args="
    if spec.restart.args:
        return f"Check that {setting.rstrip(':= ')} makes the script load it."
    lead_in = "Tell zrun how it resumes" if is_ignored else "If it needs an option for that, name it"
    if not save.arguments:
        return f"{lead_in}, with {setting.rstrip(':= ')}."
    return f"{lead_in}, as in {setting}{shlex.quote(save.arguments)}."


def _name_missing(job: Job, by_code: dict[str, str]) -> tuple[str, ...]:
    codes = {risk.code for risk in job.resume_risks}
    return tuple(what for code, what in by_code.items() if code in codes)


# What the job's messages say about saves and lost work


def has_lost_work(job: Job, attempt: AttemptRecord) -> bool:
    """Return whether the attempt has trained from step 1, although an earlier one had trained."""
    if attempt.started_over:
        return True
    has_loaded = attempt.protection.has_loaded if attempt.protection is not None else None
    if attempt.resumed_step or has_loaded or attempt.rollback_step is not None:
        return False
    # Either value is None if it is unknown. Only a definite 0 or False shows that the attempt has loaded nothing.
    began_at_one = attempt.resumed_step == 0 or has_loaded is False
    return began_at_one and any(other.has_trained for other in job.attempts if other.number < attempt.number)


def own_checkpoint_step(job: Job) -> int | None:
    """Return the step of zrun's checkpoint if the job would resume from that, and otherwise None."""
    point = find_resume_point(job)
    if point is not None and point.source is ResumeKind.ZRUN:
        return point.step
    # A Session may have saved step 0, before any training. `find_state` does not count that as a resume point.
    saved = job.newest_checkpoint
    return 0 if saved is not None and not saved.step and job.script_save is None else None


def name_step(step: int, origin: str) -> str:
    """Name a step. A script that began from an earlier checkpoint (`origin`) has a higher number for it than zrun."""
    if origin:
        return f"step {step} (counted from this job's start)"
    return f"step {step}"


def describe_saves(job: Job) -> str:
    """Say, for the end of a job without a final save, what is on disk and what a resume would repeat."""
    if (step := own_checkpoint_step(job)) is not None:
        return f"the newest checkpoint is step {step}"
    point = find_resume_point(job)
    attempt = job.current
    if point is None or attempt is None or (script_save := job.script_save) is None:
        return "zrun saved no checkpoint of its own"

    text = f"the script's last save that zrun saw finish is of {name_step(script_save.save.step, job.script_origin)}"
    everything = f"all {attempt.reached} steps" if attempt.reached > 1 else "all steps"
    if point.obstacle is Obstacle.IGNORED:
        return f"{text}, but the last restart did not read its checkpoint, so the next one would repeat {everything}"
    if point.obstacle is Obstacle.EXPORT:
        return f"{text}, but it holds no optimizer state, so a restart may repeat {everything}"
    # The latest attempt has neither written this save nor resumed from it, so their steps cannot be compared.
    if script_save.attempt != attempt.number and script_save.save.step != attempt.resumed_step:
        return f"{text} of attempt {script_save.attempt}"
    # The ranks have left their work to other processes, whose steps zrun has not counted.
    if not attempt.watched:
        return text
    text += f"; steps lost since then: {max(0, attempt.reached - script_save.save.step)}"
    is_certain = point.source is ResumeKind.SCRIPT
    return text if is_certain else f"{text} if the script loads it, and otherwise all {attempt.reached}"


def describe_final_save(job: Job, attempt: AttemptRecord) -> str:
    """Say whether a stopped attempt has saved its last step, or else what a later launch will resume from."""
    # A node's `stopped_at` is the step after which its ranks have obeyed the stop request.
    stop_steps = [
        node.stopped_at for node in members(job) if node.attempt == attempt.number and node.stopped_at is not None
    ]
    late_nodes = [node.name for node in members(job) if node.attempt != attempt.number or node.stopped_at is None]
    failed_saves = [failure for failure in job.save_failures if failure["attempt"] == attempt.number]
    if stop_steps and not late_nodes and not any(failure["step"] >= min(stop_steps) for failure in failed_saves):
        return f"all ranks stopped after step {min(stop_steps)} and saved it"

    saves = describe_saves(job)
    if failed_saves:
        return f"the last save failed ({failed_saves[-1]['error']}), {saves}"
    if stop_steps:
        return f"the ranks on {', '.join(late_nodes)} did not stop with the others at step {min(stop_steps)}, {saves}"
    # No node has stopped at a step. Mention the missing final checkpoint only if zrun would have written one.
    zrun_was_saving = (
        attempt.protection is not None and attempt.protection.saver == "zrun" and not attempt.state_refused
    )
    if own_checkpoint_step(job) is not None or (zrun_was_saving and job.script_save is not None):
        return f"no final checkpoint was saved, {saves}"
    # Name any signal but the usual SIGTERM, if the script has never been seen to save.
    if job.pending_stop is not None and job.pending_stop.signal != "TERM" and job.script_save is None:
        return f"the script got SIG{job.pending_stop.signal}, and {saves}"
    return saves
