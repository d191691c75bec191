"""Chooses the run for a job file, or for a command with `--name`.

The launch continues the unfinished run that has its own arguments, or else the newest run of the same training. The
name alone is not enough, because the members of a sweep may share it. `run.relation` says whether a run is this
training, perhaps with other settings, or another one.
"""

from collections.abc import Sequence

from zrun.core.errors import UsageError
from zrun.core.states import JobState
from zrun.launch.choice.records import (
    ENDED_FOR_GOOD,
    NEW_RUN,
    LaunchRequest,
    PastRun,
    Relation,
    RunChoice,
    Source,
    is_unfinished,
)
from zrun.launch.choice.resuming import follow_or_refuse_held, resume_requeued, resume_unfinished
from zrun.launch.supervisor.slurm_job import SlurmJob


def choose_by_name(request: LaunchRequest, runs: Sequence[PastRun]) -> RunChoice:
    """Choose for a job file or a named command: the requeued run, or else the last run of this training."""
    slurm = request.slurm
    slurm_job_runs = [run for run in runs if slurm and run.slurm and run.slurm.id == slurm.id]
    # A requeue repeats the command, --fresh included. It is checked first, so that it does not start the run over.
    if slurm and (requeued := _find_requeued_by_name(slurm, slurm_job_runs)):
        return resume_requeued(requeued, slurm)
    if request.fresh:
        return NEW_RUN

    # `--once=KEY` marks repetitions of one launch to a cluster, even if the arguments suggest another training.
    runs_with_once_key = [run for run in runs if request.once_key and run.once_key == request.once_key]
    if runs_with_once_key and not last_of_training(runs):
        return _choose_on_cluster(request, runs_with_once_key[0])

    # A run of this Slurm job is preferred to those of other launches.
    last_run = last_of_training(slurm_job_runs) or last_of_training(runs)
    if last_run is None:
        return _explain_other_trainings(runs)
    if request.on_cluster:
        return _choose_on_cluster(request, last_run)
    return _continue_if_unfinished(request, last_run)


def last_of_training(runs: Sequence[PastRun]) -> PastRun | None:
    """Return the newest run with the same arguments if it is unfinished, or else the newest run of this training.

    The caller must check whether the result has *ended for good*: in any final state other than preempted.
    """
    same_arguments_run = next((run for run in runs if run.relation is Relation.SAME), None)
    if same_arguments_run is not None and is_unfinished(same_arguments_run):
        return same_arguments_run
    return next((run for run in runs if run.relation is not Relation.OTHER), None)


def _continue_if_unfinished(request: LaunchRequest, last_run: PastRun) -> RunChoice:
    """Continue the last run of this training, unless it is still in use or has ended for good."""
    if last_run.occupying_slurm_status is not None:  # another Slurm job holds it
        return follow_or_refuse_held(request, last_run, last_run.occupying_slurm_status)

    job = last_run.job
    if last_run.state in ENDED_FOR_GOOD:
        resume_command = f"`zrun resume {job}`" if request.source is Source.JOB_FILE else f"--resume={job}"
        advice = "" if last_run.state == JobState.SUCCEEDED else f"; {resume_command} would continue it"
        return RunChoice(None, f"the last run of {request.name}, {job}, is {last_run.state}{advice}")
    if last_run.is_live:
        raise UsageError(
            f"{job} is live ({last_run.state or 'starting'}) at {last_run.address or 'an address not known yet'}",
            f"follow it with `zrun logs -f {job}`, stop it with `zrun stop {job}`, or pass --fresh",
        )
    return resume_unfinished(last_run)


def _find_requeued_by_name(slurm: SlurmJob, slurm_job_runs: Sequence[PastRun]) -> PastRun | None:
    """Return the run that a requeue of this Slurm job has interrupted, if it is clear which one that is.

    A requeue runs the same batch script again. That script may hold a sweep, so the arguments decide. It may also draw
    a random tag, so its only run is taken even with other arguments.
    """
    interrupted = [run for run in slurm_job_runs if run.slurm and slurm.requeued_since(run.slurm)]
    if run := last_of_training(interrupted):
        return run
    if len(slurm_job_runs) == len(interrupted) == 1 and interrupted[0].state != JobState.SUCCEEDED:
        return interrupted[0]
    return None


def _explain_other_trainings(runs: Sequence[PastRun]) -> RunChoice:
    """Start a new run, and name an unfinished one that the user may have meant."""
    run = next((run for run in runs if is_unfinished(run) and not run.is_live), None)
    if run is None:
        if occupied_run := next((run for run in runs if run.occupying_slurm_status is not None), None):
            why = f"{occupied_run.job} is live, but this launch differs from it: {occupied_run.differences}"
            return RunChoice(None, f"{why}; starting another run")
        return NEW_RUN
    why = f"{run.job} did not finish, but this launch differs from it: {run.differences}"
    return RunChoice(None, f"{why}; starting a new run (--resume={run.job} would continue that one)")


def _choose_on_cluster(request: LaunchRequest, last_run: PastRun) -> RunChoice:
    """Choose at a standalone coordinator, given the last run of this training there."""
    job = last_run.job
    address = request.place
    if last_run.is_live and not request.attach:
        raise UsageError(f"{job} is live ({last_run.state}) at {address}", "stop it, or pass --attach or --fresh")
    if last_run.is_live and request.once_key and last_run.once_key not in ("", request.once_key):
        raise UsageError(
            f"{job} is live at {address}, but was launched with another --once key",
            "stop it first, or pass --fresh; following it would ignore this launch's settings",
        )

    if last_run.state == JobState.PREEMPTED:
        return RunChoice(last_run.folder, f"{job} was preempted; resuming it at {address}")
    # A launch with the same --once key never runs the job a second time, so it follows even a run that has ended.
    if last_run.is_live or (request.once_key and last_run.once_key == request.once_key):
        condition = "live" if last_run.is_live else last_run.state
        return RunChoice(last_run.folder, f"{job} is {condition} at {address}; following it", needs_no_start=True)
    resume_command = f"`zrun resume {job} --coordinator {address}`"
    return RunChoice(
        None, f"the last run of {request.name}, {job}, is {last_run.state}; {resume_command} would continue it"
    )
