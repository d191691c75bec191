"""Words the verdict's advice: what to do about a failure, and how to continue the job.

Hints are written for a job file, and so say `zrun resume JOB`. A job that was typed as a command has `spec.torchrun`,
and is continued by repeating that command. `for_torchrun_form` rewrites a hint accordingly.
"""

from typing import Final

from zrun.core.resume_advice import OBSERVED, for_torchrun_form, repeat_command, same_command, spell_restart_args
from zrun.core.resume_point import Obstacle, ResumeKind
from zrun.core.states import JobState
from zrun.decisions.job.recovery import outside_ranks
from zrun.decisions.job.recovery.late_errors import find_unrepeated_incident
from zrun.decisions.job.recovery.option_tries import leading_incident
from zrun.decisions.job.recovery.resume_point import ResumePoint, find_resume_point
from zrun.decisions.job.recovery.spoiled_training import find_unrecovered_incident
from zrun.decisions.job.state import Job
from zrun.decisions.views.checkpoints import saved_view
from zrun.decisions.views.resuming import describe_point
from zrun.spec.job import Checkpoint, JobSpec

_DESTROYED_HINT: Final = (
    "a fault has destroyed the script's only checkpoint while the script overwrote it; move that file away, and "
    "start over with `zrun launch --fresh`"
)
_UNUSED_SAVES: Final = frozenset({Obstacle.EXPORT, Obstacle.NO_KNOWN_WAY})


def next_step(job: Job) -> str | None:
    """Return what the user should do next, or None if that is a plain `zrun resume`."""
    hint = _failure_hint(job)
    # A job that still runs, or has succeeded, needs no advice on how to continue.
    if job.spec is None or not job.has_ended or job.state is JobState.SUCCEEDED:
        return hint
    # zrun has only observed the job, and has nothing to resume from. So the user continues as without zrun.
    if job.spec.observe and not job.checkpoints and (not hint or "zrun resume" in hint):
        return OBSERVED
    # zrun passes such a script no checkpoint, so its own commands would not continue the training.
    if outside_ranks.has_outside_ranks(job.attempts):
        return outside_ranks.HINT

    point = find_resume_point(job)
    says_how_to_continue = any(words in (hint or "") for words in ("zrun resume", "--resume=", "--fresh"))
    if not says_how_to_continue and point is not None and (advice := _advise_restart_args(job, job.spec, point)):
        return f"{hint.rstrip('.')}. After that, {advice}" if hint else advice

    # If the hint only says how to fix the failure, add how to continue from the checkpoint.
    if hint and not says_how_to_continue and not job.spec.observe and saved_view(job) is not None:
        hint = f"{hint.rstrip('.')}; to continue after that, run `zrun resume {job.job}`"

    # The script has a save, but its last restart did not load it.
    if point is not None and point.obstacle is Obstacle.IGNORED and not hint:
        # A failed job's verdict has the advice in its row `resume`.
        remedy = "Make it load its checkpoint." if job.state is JobState.FAILED else point.advice
        hint = f"the script would start over. {remedy} Then run `zrun resume {job.job}`"
        return hint if job.spec.torchrun is None else for_torchrun_form(hint, job.job, job.spec.nodes_max)
    if job.spec.torchrun is not None:
        return _advise_command(job, job.spec, hint)
    return hint


def _advise_restart_args(job: Job, spec: JobSpec, point: ResumePoint) -> str:
    """Say that a plain resume would start over despite the script's save, and how to pass that. Otherwise return ""."""
    if job.script_save is None or spec.restart.args or point.origin or point.has_failed_start:
        return ""
    guess = job.script_save.save.arguments
    if point.obstacle not in _UNUSED_SAVES and not (guess and point.obstacle is Obstacle.IGNORED):
        return ""

    is_command = spec.torchrun is not None
    outcome = "would start over from step 1"
    if point.obstacle is not Obstacle.IGNORED:
        outcome += f", unless the script loads {point.path} by itself"
    if not guess:
        command = repeat_command(job.job, spec.nodes_max) if is_command else f"run `zrun resume {job.job}`"
        example = spell_restart_args("OPTION {checkpoint}", is_command=is_command)
        return f"{command}. That {outcome}. If the script needs an option for that, add {example}"

    arguments = spell_restart_args(guess, is_command=is_command)
    remedy = f"set `{arguments}` in the job file, and run `zrun launch --resume={job.job} FILE`"
    if is_command:
        remedy = repeat_command(job.job, spec.nodes_max, f" {arguments}")
    return f"a plain resume {outcome}. If it resumes with {guess.split()[0]}, which is a guess, {remedy}"


def _advise_command(job: Job, spec: JobSpec, hint: str | None) -> str:
    """Advise on a job that was typed as a command."""
    if job.state is JobState.PREEMPTED and not spec.observe:
        return _advise_preempted_command(job, spec)
    # With nothing to resume from, the command can simply start over.
    if job.state is JobState.FAILED and not hint and not _may_have_saved(job, spec):
        return f"fix the cause, then {same_command(spec.nodes_max)}"
    advice = for_torchrun_form(hint or "zrun resume", job.job, spec.nodes_max)
    if _may_have_saved(job, spec):
        return advice
    return advice.replace(repeat_command(job.job, spec.nodes_max), same_command(spec.nodes_max))


def _advise_preempted_command(job: Job, spec: JobSpec) -> str:
    """Advise repeating the command. After a preemption, it resumes without `--resume=JOB`."""
    point = find_resume_point(job)
    if point is not None and point.source is ResumeKind.START:
        return f"{same_command(spec.nodes_max)}; the job will {describe_point(point)}"

    began_with_fresh = job.attempts[0].fresh if job.attempts else job.fresh
    remark = ", without --fresh" if began_with_fresh else " (--fresh starts over)"
    return repeat_command(None, spec.nodes_max, remark)


def _may_have_saved(job: Job, spec: JobSpec) -> bool:
    """Whether the job may have a save to resume from."""
    has_own_directory = spec.checkpoint.dir != Checkpoint().dir  # it may hold saves from before this run
    if job.checkpoints or job.script_save or has_own_directory:
        return True
    # An attempt may have loaded a save that was never reported, or have saved while no coordinator was running.
    return any(attempt.resumed_step or attempt.end_unseen for attempt in job.attempts)


def _failure_hint(job: Job) -> str | None:
    """What to do about a failed job that a plain `zrun resume` would not fix."""
    if job.state is JobState.FAILED and job.latest_attempt and job.latest_attempt.fatal_risk:
        return job.latest_attempt.fatal_risk.hint or None
    if not fatal_incident(job):
        return None
    return _DESTROYED_HINT if _has_failed_on_destroyed_file(job) else job.incidents[-1].hint or None


def _has_failed_on_destroyed_file(job: Job) -> bool:
    """Whether the script has failed before its first step, and has saved nothing since its checkpoint was destroyed."""
    point = find_resume_point(job)
    is_destroyed = point is not None and point.obstacle is Obstacle.DESTROYED
    return is_destroyed and job.latest_attempt is not None and not job.latest_attempt.has_trained


def fatal_incident(job: Job) -> int | None:
    """Return the number of the incident that has failed the job. Most resume risks that fail a job have none."""
    if job.state is not JobState.FAILED or not job.incidents:
        return None
    if job.latest_attempt and job.latest_attempt.fatal_risk:
        incident = find_unrepeated_incident(job) or find_unrecovered_incident(job)
        return None if incident is None else incident.number
    return leading_incident(job, job.incidents[-1]).number
