"""Builds the choice to continue a run, with its message, or raises if that run cannot be continued now."""

from collections.abc import Sequence

from zrun.client.slurm_standing import Phase, Standing
from zrun.core.errors import UnreachableError, UsageError
from zrun.core.resume_point import SavedWork
from zrun.core.states import JobState
from zrun.core.strings.formatting import format_list
from zrun.launch.choice.records import ENDED_FOR_GOOD, MOST_NAMED, LaunchRequest, Match, PastRun, RunChoice
from zrun.launch.supervisor.slurm_job import SlurmJob


def resume_unfinished(run: PastRun, note: str = "") -> RunChoice:
    """Resume a run that was preempted, or that is neither final nor live."""
    fate = "was preempted" if run.state == JobState.PREEMPTED else "was interrupted"
    description = describe_resume(run.saved_work, note)
    return RunChoice(run.folder, f"{run.job} {fate}; {description}", was_killed_by_slurm=run.was_killed_by_slurm)


def resume_requeued(run: PastRun, slurm: SlurmJob) -> RunChoice:
    """After a requeue, resume the run in any state except SUCCEEDED; Slurm has killed the previous launch."""
    if run.state == JobState.SUCCEEDED:
        return RunChoice(
            run.folder, f"{run.job} had already SUCCEEDED when Slurm requeued job {slurm.id}", needs_no_start=True
        )
    saved = run.saved_work
    description = f"resuming {run.job}" if saved is SavedWork.CERTAIN else f"{run.job}: {describe_resume(saved)}"
    return RunChoice(
        run.folder,
        f"Slurm requeued job {slurm.id} (restart {slurm.requeue_count}); {description}",
        was_killed_by_slurm=True,
        is_requeue=True,
    )


def resume_on_request(request: LaunchRequest, run: PastRun) -> RunChoice:
    """Resume the run that `--resume` asks for, even if it has failed or was stopped."""
    job = run.job
    if run.occupying_slurm_status is not None:  # another Slurm job holds it
        return follow_or_refuse_held(request, run, run.occupying_slurm_status)
    # With `--step`, even a run that has succeeded can go back to an earlier checkpoint.
    if run.state == JobState.SUCCEEDED and not request.has_step_option:
        raise UsageError(f"{job} has SUCCEEDED; there is nothing to resume", "leave out --resume to start over")
    if run.is_live:
        raise UsageError(f"{job} is live", f"follow it with `zrun logs -f {job}`, or stop it with `zrun stop {job}`")

    if run.state in ENDED_FOR_GOOD:
        message = f"{job} is {run.state}; {describe_resume(run.saved_work)}"
        return RunChoice(run.folder, message, was_killed_by_slurm=run.was_killed_by_slurm)
    return resume_unfinished(run)


def find_by_name(name: str, runs: Sequence[PastRun]) -> PastRun | None:
    """Return the run that `--resume=NAME` means: the newest with the same command, or else the only one.

    `runs` have that name, and come newest first. Raises UsageError if it could be any of several.
    """
    for run in runs:
        has_same_command = not run.differences if run.match is None else run.match.is_exact
        if has_same_command:
            return run
    if len(runs) > 1:
        raise ambiguous_name_error(name, [run.job for run in runs])
    return runs[0] if runs else None


def ambiguous_name_error(name: str, jobs: Sequence[str]) -> UsageError:
    listed = format_list(jobs, MOST_NAMED)
    return UsageError(f"--resume={name} could mean several runs: {listed}", "give the id of one; see `zrun ls`")


def choose_for_bare_resume(
    request: LaunchRequest, candidates: Sequence[tuple[PastRun, Match]], task_runs: Sequence[PastRun]
) -> RunChoice:
    """Choose for `--resume` without an id: the first candidate, unless that is ambiguous.

    `task_runs` are the earlier runs of the job's name, in a Slurm array only this task's. The `candidates` are those
    of them that had this command's arguments.

    Without any run to continue, start one, so that `--resume` can stay in a batch script or manifest.
    """
    if not candidates:
        # The user may have changed an argument, and expect that unfinished run to continue. Do not start over.
        if unfinished_run := next((run for run in task_runs if run.state != JobState.SUCCEEDED), None):
            hint = f"--resume={unfinished_run.job} continues the newest run of {request.name} with these arguments"
            raise UsageError(f"--resume: this command has no run in {request.place}", hint)
        return RunChoice(None, "--resume: this command has no run yet")

    newest, match = candidates[0]
    unfinished = [run.job for run, _ in candidates if run.state != JobState.SUCCEEDED]
    # The runs may be the members of a sweep, as after `SEED=1 zrun ...` and `SEED=2 zrun ...`, or if one command ran
    # twice at the same time (*twins*). Then the newest need not be the one meant.
    if len(unfinished) > 1 and (match.changed_variables or match.has_twin):
        listed = ", ".join(unfinished[:MOST_NAMED])
        raise UsageError(f"--resume could mean several runs: {listed}", "choose one with --resume=JOB")
    return resume_on_request(request, newest)


def follow_or_refuse_held(request: LaunchRequest, run: PastRun, standing: Standing) -> RunChoice:
    """Follow a run that another Slurm job holds, or raise an error.

    That job keeps the run as it was submitted, so only a repetition of the same submission may follow it.
    """
    job = run.job
    if standing.phase is Phase.UNKNOWN:
        # Slurm did not say whether that job still exists.
        why = f"nothing was submitted, because {job} may still be live ({standing.describe()})"
        raise UnreachableError(why, f"try again once Slurm answers; if you know that it has ended, pass --resume={job}")

    live_message = f"{job} is live ({standing.describe()})"
    if run.differences:
        raise UsageError(
            f"{live_message}, and this launch differs from it: {run.differences}",
            f"to change it, give `zrun stop {job}`, and launch with --resume={job}; "
            "for a second job, name another output folder, or pass --fresh",
        )
    if not request.is_slurm_submission:
        raise UsageError(
            live_message, f"follow it with `zrun logs -f {job}`, stop it with `zrun stop {job}`, or pass --fresh"
        )
    return RunChoice(run.folder, f"{live_message}; following it (--fresh submits another)", needs_no_start=True)


def describe_resume(saved: SavedWork, note: str = "") -> str:
    """Say what continuing a run will do. `note` is appended if there is something to resume from."""
    if saved is SavedWork.CERTAIN:
        return f"resuming it{note}"
    if saved is SavedWork.IF_LOADED:
        return f"resuming it{note}, provided that the script loads its checkpoint"
    if saved is SavedWork.IN_LAUNCHES:
        return "running the command again, whose training will say whether it resumes"
    return "zrun knows of no checkpoint that the script loads, so it runs from its start unless an argument names one"
