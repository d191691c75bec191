"""Decides which run a launch uses: an earlier one, a new one, or none. Every way to launch asks `choose_run`.

The decision is pure. It sees a `LaunchRequest` and the earlier runs of that name. past_runs.py supplies those, and
looks each fact up only when it is asked for.

`--resume=JOB` gives the run's id or name. Otherwise a job file, or a command with `--name`, finds its run by that name
(by_name.py), and any other command by its arguments and variables (by_command.py).
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from zrun.core.errors import UsageError, ZrunError
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.launch.choice.by_command import choose_by_command
from zrun.launch.choice.by_name import choose_by_name, last_of_training
from zrun.launch.choice.records import LaunchRequest, PastRun, RunChoice, Source
from zrun.launch.choice.resuming import choose_for_bare_resume, find_by_name, resume_on_request, resume_requeued
from zrun.launch.supervisor.slurm_job import SlurmJob


def choose_run(request: LaunchRequest, runs: Sequence[PastRun]) -> RunChoice:
    """Choose among the runs of the request's name, which come newest first.

    Raises UsageError if the run that would continue is live, or if `--resume` cannot be honoured.
    """
    choice = _choose(request, runs)
    run = next((run for run in runs if run.folder == choice.folder), None)
    is_exact_match = run is not None and run.match is not None and run.match.is_exact
    if run is None or choice.needs_no_start:
        return choice  # the run is new, or has finished already
    if is_exact_match:
        return choice  # it differs at most in what nobody has chosen, such as a port
    if not run.differences:
        return choice
    return replace(choice, warning=describe_changes(run))


def choose_if_none_were_live(request: LaunchRequest, runs: Sequence[PastRun]) -> RunFolder | None:
    """Return the run that the launch continues unless it is live. Only that one is worth a wait to find out."""
    try:
        return _choose(request, [cast("PastRun", _NotLive(run)) for run in runs]).folder
    except ZrunError:
        return None  # `choose_run` raises it again


class _NotLive:
    """A PastRun that is `run` in every other respect."""

    is_live = False

    def __init__(self, run: PastRun) -> None:
        self._run = run

    def __getattr__(self, name: str) -> object:
        return getattr(self._run, name)


def choose_submitted(run: PastRun, slurm: SlurmJob, *, has_begun: bool) -> RunChoice:
    """Inside a Slurm job that zrun has submitted, take the run that was chosen at the submission.

    `has_begun` says that an earlier allocation of this job has started the run, so that this is a requeue.
    """
    if has_begun:
        return replace(resume_requeued(run, slurm), is_submitted=True)
    # A run without a state is new. Any other may have lost its processes when an earlier Slurm job ended.
    return RunChoice(run.folder, "", was_killed_by_slurm=bool(run.state) and run.was_killed_by_slurm, is_submitted=True)


def _choose(request: LaunchRequest, runs: Sequence[PastRun]) -> RunChoice:
    # This is `--resume=JOB`. A bare `--resume` is the empty string, and is handled further down.
    if request.resume:
        return _choose_requested(request, runs)

    # Each task of a Slurm job array continues only its own runs.
    task_runs = runs_of_task(request.slurm, runs)
    if request.source is Source.COMMAND:
        return choose_by_command(request, task_runs)

    # Outside Slurm, a name may also continue a run that an array task has begun.
    choice = choose_by_name(request, task_runs if request.slurm else runs)
    if choice.folder is not None:
        return choice
    may_resume_on_request = request.resume is not None and bool(task_runs)
    if not may_resume_on_request:
        return choice

    # The name alone would start a new run, but a bare `--resume` also continues one that has failed or was stopped.
    if run := last_of_training(task_runs):
        return resume_on_request(request, run)
    # No run is of this training. This starts a new one, or raises if the user may have meant another, unfinished run.
    return choose_for_bare_resume(request, candidates=[], task_runs=task_runs)


def find_requested(request: LaunchRequest, runs: Sequence[PastRun]) -> PastRun | None:
    """Return the run whose id or name `--resume=JOB` gives. Raises UsageError if a name could mean several."""
    if request.resume == request.name:
        return find_by_name(request.name, runs_of_task(request.slurm, runs) if request.slurm else runs)
    return next((run for run in runs if run.job == request.resume), None)


def _choose_requested(request: LaunchRequest, runs: Sequence[PastRun]) -> RunChoice:
    if run := find_requested(request, runs):
        slurm = request.slurm
        if request.source is Source.JOB_FILE and slurm and run.slurm and slurm.requeued_since(run.slurm):
            return resume_requeued(run, slurm)  # the option has stayed in the batch script
        return resume_on_request(request, run)

    hint = "`zrun ls` lists the runs; give the same script, --name and --run-dir as then"
    if request.resume == request.name:
        raise UsageError(f"--resume: {request.name} has no run in {request.place}", hint)
    raise UsageError(f"--resume: {request.resume} is not a run of {request.name} in {request.place}", hint)


def runs_of_task(slurm: SlurmJob | None, runs: Sequence[PastRun]) -> list[PastRun]:
    """Return the runs of this array task, or outside an array those of no task."""
    task = slurm.array_task if slurm else ""
    return [run for run in runs if (run.slurm.array_task if run.slurm else "") == task]


def describe_changes(run: PastRun) -> str:
    """Return the warning for a launch that continues a run with other arguments."""
    changes = f"this launch differs from the last one of {run.job}: {run.differences}"
    # Only a run that has neither begun nor saved is sure to have no checkpoint. Any other may have an unknown one.
    if run.state in {"", JobState.PENDING} and run.saved_work is SavedWork.NONE:
        return changes
    effect = (
        "Whatever a checkpoint restores keeps its saved value, and a new learning rate needs --allow-changed optimizer"
    )
    return f"{changes}. {effect}; --fresh starts over"
