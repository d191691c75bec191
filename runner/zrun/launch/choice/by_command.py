"""Chooses the run for a command without `--name`, which is recognized by its arguments and variables.

`run.match` says how many of those differ from an earlier run's. A run that only resembles the command is named in a
message, with the option that would continue it.
"""

from collections.abc import Sequence
from dataclasses import replace

from zrun.core.states import JobState
from zrun.formats.inputs.comparison import InputChanges
from zrun.launch.choice.records import ENDED_FOR_GOOD, MOST_NAMED, NEW_RUN, LaunchRequest, Match, PastRun, RunChoice
from zrun.launch.choice.resuming import choose_for_bare_resume, resume_requeued, resume_unfinished


def choose_by_command(request: LaunchRequest, task_runs: Sequence[PastRun]) -> RunChoice:
    """Continue the run that Slurm has requeued, or else the one that `--resume` means, or else the command's last."""
    comparable_runs = [(run, match) for run in task_runs if (match := run.match) is not None]
    if requeued := _choose_requeued(request, comparable_runs):
        return requeued

    exact_matches = [(run, match) for run, match in comparable_runs if match.is_exact]
    if request.resume is not None:
        # If no run matches exactly, `--resume` also accepts one that was started with other variables.
        with_same_arguments = [(run, match) for run, match in comparable_runs if not match.other_arguments]
        return choose_for_bare_resume(request, _unedited_first(exact_matches) or with_same_arguments, task_runs)

    if request.fresh or request.observe or not comparable_runs:
        return NEW_RUN
    if not exact_matches:
        closest_run, closest_match = min(comparable_runs, key=lambda pair: pair[1].distance)
        return _explain_mismatch(closest_run, closest_match)
    if not any(request.may_mean(run) for run, _ in exact_matches):
        return _explain_other_submission(exact_matches[0][0])
    exact_matches = [(run, match) for run, match in exact_matches if request.may_mean(run)]
    if live := next((run for run, _ in exact_matches if run.is_live), None):
        return RunChoice(None, f"{live.job} is live with the same command; starting another run")

    run, match = _unedited_first(exact_matches)[0]
    return _continue_unasked(request, run, match)


def _continue_unasked(request: LaunchRequest, run: PastRun, match: Match) -> RunChoice:
    """Continue a run of the very same command, provided that it is unfinished and its files are as they were."""
    # A run that has ended for good is continued only on request. One that has failed because its ranks refused to
    # resume it goes on to `_start_over` below, which gives their reason.
    if run.state in ENDED_FOR_GOOD and not run.refusal:
        can_continue = run.state != JobState.SUCCEEDED and run.lists_checkpoints
        message = f"{_describe_new_run(run)}; --resume={run.job} would continue that {run.state} run"
        return RunChoice(None, message) if can_continue else NEW_RUN

    # Another run had the very same command. Nothing says which of the two this launch should continue.
    if match.has_twin:
        return _explain_twin(request, run)

    changes = [
        *([InputChanges(edited).describe(run.job)] if (edited := run.edited_files) else []),
        *(f"{folder} was deleted" for folder in run.deleted_output_folders),
    ]
    if run.refusal or changes:
        return _start_over(run, run.refusal or ", ".join(changes[:MOST_NAMED]))
    return replace(resume_unfinished(run, " (--fresh starts over)"), is_implicit_resume=True)


def _unedited_first(matches: Sequence[tuple[PastRun, Match]]) -> list[tuple[PastRun, Match]]:
    """Move the newest run whose files are unedited to the front, unless it has succeeded.

    A sweep may give one command several times, and rewrite its settings file in between. If the file now says lr=0.1,
    the user means the run that has read lr=0.1, even if a newer one has read lr=0.2.
    """
    ordered = list(matches)
    # If all but the newest run have succeeded, none can move, so no files need to be compared.
    if all(run.state == JobState.SUCCEEDED for run, _ in matches[1:]):
        return ordered

    for position, (run, _) in enumerate(matches):
        if not run.edited_files:
            if run.state != JobState.SUCCEEDED:
                ordered.insert(0, ordered.pop(position))
            break
    return ordered


def _choose_requeued(request: LaunchRequest, earlier: Sequence[tuple[PastRun, Match]]) -> RunChoice | None:
    """Resume this command's run from before a requeue of the Slurm job, if there is one.

    A requeue runs the same batch script again, so an incidental difference is no obstacle, and the ranks judge an
    edit. But that script may hold a sweep.
    So of this Slurm job's runs, only the first of these groups that is not empty is considered:

    1. those with the same arguments and variables, and with unedited files;
    2. those with the same arguments and variables;
    3. a run that differs only incidentally, as by today's date, if there is no second such run.
    """
    slurm = request.slurm
    if slurm is None or not slurm.requeue_count:
        return None

    job_runs = [(run, match) for run, match in earlier if run.slurm and run.slurm.id == slurm.id]
    exact = [(run, match) for run, match in job_runs if not match.distance]
    similar = [(run, match) for run, match in job_runs if match.is_incidental]
    unedited = [(run, match) for run, match in exact if not run.edited_files]
    candidates = unedited or exact
    if not candidates and len(similar) == 1:
        candidates = similar

    for run, match in candidates:
        was_interrupted = run.slurm and slurm.requeued_since(run.slurm) and run.state != JobState.SUCCEEDED
        # A shell script may have the same torchrun line twice. Nothing then says which of the runs is this line's.
        is_ambiguous = match.has_twin and request.is_launch
        if was_interrupted and not is_ambiguous:
            choice = resume_requeued(run, slurm)
            if not match.distance:
                return choice
            return replace(
                choice, message=f"{choice.message} (it was started with {match.describe()})", is_implicit_resume=True
            )
    return None


def _explain_mismatch(run: PastRun, match: Match) -> RunChoice:
    """Start a new run. Name the most similar earlier one, if the user may have meant to continue that."""
    is_worth_naming = run.state not in ENDED_FOR_GOOD or (run.state == JobState.STOPPED and run.lists_checkpoints)
    if not is_worth_naming or run.is_live:
        return NEW_RUN
    return _start_over(run, f"was started with {match.describe()}")


def _explain_other_submission(run: PastRun) -> RunChoice:
    if run.state in ENDED_FOR_GOOD or run.is_live:
        return NEW_RUN
    return _start_over(run, "is of another submitit job, which may have had other arguments")


def _explain_twin(request: LaunchRequest, run: PastRun) -> RunChoice:
    if request.is_launch:
        return _start_over(run, "its command made this very launch several times")
    why = f"{run.job} did not finish, but this command ran several times at once"
    return RunChoice(None, f"{why}; {_describe_new_run(run)} (--resume=JOB picks a run, and --name tells them apart)")


def _start_over(run: PastRun, why: str) -> RunChoice:
    advice = f"--resume={run.job} would continue it"
    return RunChoice(None, f"{run.job} did not finish, but {why}; {_describe_new_run(run)} ({advice})")


def _describe_new_run(run: PastRun) -> str:
    return "starting a new run, whose script may load its own checkpoint" if run.has_script_saved else "starting over"
