"""Tells the user what a job has saved, and how much of its work a restart loses.

For example, a preempted job may end with "no final checkpoint was saved, the newest checkpoint is step 400". The facts
come from resume_point.py. `job.script_save` is the script's newest save, with the attempt that has made it. An
attempt's `protection` is what its ranks have reported: who saves the loop, and whether it has loaded a state.
"""

from zrun.core.resume_point import Obstacle, ResumeKind
from zrun.decisions.job.membership.nodes import members
from zrun.decisions.job.recovery.resume_point import find_resume_point
from zrun.decisions.job.state import AttemptRecord, Job


def describe_final_save(job: Job, attempt: AttemptRecord) -> str:
    """Say whether a stopped attempt has saved its last step, or else what a later launch will resume from."""
    # A node's `stopped_at` is the step after which its ranks have obeyed the stop request.
    stop_steps = [
        node.stopped_at for node in members(job) if node.attempt == attempt.number and node.stopped_at is not None
    ]
    late_nodes = [node.name for node in members(job) if node.attempt != attempt.number or node.stopped_at is None]
    failed_saves = [failure for failure in job.save_failures if failure["attempt"] == attempt.number]
    have_all_stopped = bool(stop_steps) and not late_nodes
    if have_all_stopped and not any(failure["step"] >= min(stop_steps) for failure in failed_saves):
        return f"all ranks stopped after step {min(stop_steps)} and saved it"

    saves = describe_saves(job)
    if failed_saves:
        return f"the last save failed ({failed_saves[-1]['error']}), {saves}"
    if stop_steps:
        return f"the ranks on {', '.join(late_nodes)} did not stop with the others at step {min(stop_steps)}, {saves}"
    # No node has stopped at a step. Mention the missing final checkpoint only if zrun would have written one.
    # `state_refused` means that zrun has given up on a captured loop, and will not restore its own saves.
    zrun_was_saving = (
        attempt.protection is not None and attempt.protection.saver == "zrun" and not attempt.state_refused
    )
    if own_checkpoint_step(job) is not None or (zrun_was_saving and job.script_save is not None):
        return f"no final checkpoint was saved, {saves}"
    # Name any signal but the usual SIGTERM, if the script has never been seen to save.
    if job.pending_stop is not None and job.pending_stop.signal != "TERM" and job.script_save is None:
        return f"the script got SIG{job.pending_stop.signal}, and {saves}"
    return saves


def describe_saves(job: Job) -> str:
    """Say, for the end of a job without a final save, what is on disk and what a resume would repeat."""
    if (step := own_checkpoint_step(job)) is not None:
        return f"the newest checkpoint is step {step}"
    point = find_resume_point(job)
    attempt = job.latest_attempt
    if point is None or attempt is None or (script_save := job.script_save) is None:
        return "zrun saved no checkpoint of its own"

    text = f"the script's last save that zrun saw finish is of {name_step(script_save.save.step, job.script_origin)}"
    everything = f"all {attempt.highest_completed_step} steps" if attempt.highest_completed_step > 1 else "all steps"
    if point.obstacle is Obstacle.IGNORED:
        return f"{text}, but the last restart did not read its checkpoint, so the next one would repeat {everything}"
    if point.obstacle is Obstacle.OLDER:
        return f"{text}, but the last restart loaded an older checkpoint than the newest, and the next one may too"
    if point.obstacle is Obstacle.EXPORT:
        return f"{text}, but it holds no optimizer state, so a restart may repeat {everything}"
    # The latest attempt has neither written this save nor resumed from it, so their steps cannot be compared.
    if script_save.attempt != attempt.number and script_save.save.step != attempt.resumed_step:
        return f"{text} of attempt {script_save.attempt}"
    # The ranks have left their work to other processes, whose steps zrun has not counted.
    if not attempt.were_steps_observable:
        return text
    text += f"; steps lost since then: {max(0, attempt.highest_completed_step - script_save.save.step)}"
    is_certain = point.source is ResumeKind.SCRIPT
    return text if is_certain else f"{text} if the script loads it, and otherwise all {attempt.highest_completed_step}"


def own_checkpoint_step(job: Job) -> int | None:
    """Return the step of zrun's checkpoint if the job would resume from that, and otherwise None."""
    point = find_resume_point(job)
    if point is not None and point.source is ResumeKind.ZRUN:
        return point.step
    # A Session may have saved step 0, before any training. That does not count as a resume point above.
    saved = job.newest_checkpoint
    return 0 if saved is not None and not saved.step and job.script_save is None else None


def name_step(step: int, origin: str) -> str:
    """Name a step for the user. `origin` is a checkpoint from before this job with which the script began, or "".

    If the script began at its step 500, then zrun's step 20 is step 520 in the script's log.
    """
    if origin:
        return f"step {step} (counted from this job's start)"
    return f"step {step}"


def has_lost_work(job: Job, attempt: AttemptRecord) -> bool:
    """Return whether the attempt has trained from step 1, although an earlier one had trained."""
    if attempt.started_over:
        return True
    has_loaded = attempt.protection.has_loaded if attempt.protection is not None else None
    if attempt.resumed_step or has_loaded or attempt.rollback_step is not None:
        return False  # it has resumed, or has gone back on purpose
    if job.checkpoints and not attempt.first_step and attempt.ended_at is None:
        return False  # any steps so far may be a warm-up, after which zrun restores its state
    # Either value is None if it is unknown. Only a definite 0 or False shows that the attempt has loaded nothing.
    began_at_one = attempt.resumed_step == 0 or has_loaded is False
    return began_at_one and any(other.has_trained for other in job.attempts if other.number < attempt.number)
