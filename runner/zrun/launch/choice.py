"""Decides which run a launch uses: an earlier one, a new one, or none. Every way to launch asks `choose_run`.

The decision is pure. It sees a `LaunchRequest` and the earlier runs of that name. past_runs.py supplies those, and
looks each fact up only when it is asked for.

A job file, or a command with `--name`, continues the unfinished run that has its own arguments, or else the newest run
of its training. Any other command continues, in order: the run that Slurm requeued, the run that `--resume` asks for,
and its own last run if that is unfinished and unedited.
A run that only resembles the command is named in a message, with the option that would continue it.

Each way of asking has a function, and goes by its own comparison of the launch with a run:

    --resume=JOB          `_choose_by_id`        none
    job file, or --name   `_choose_by_name`      `run.relation`: is it the same training, perhaps with other settings?
    any other command     `_choose_by_command`   `run.match`: how many arguments and variables differ?

The `_resume_*` functions build the result for a run that continues, and the `_explain_*` ones for a new run.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, Protocol

from zrun.client.slurm_standing import Phase, Standing
from zrun.core.errors import UnreachableError, UsageError
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.launch.supervisor.slurm_job import SlurmJob

_ENDED_FOR_GOOD: Final = FINAL - {JobState.PREEMPTED}
"""A run in one of these states continues only on request, or after a requeue."""
_MOST_NAMED: Final = 5
"""How many files, variables or runs a message lists."""


class Source(Enum):
    """How a launch was asked for, which says how its runs are recognized."""

    JOB_FILE = auto()
    NAMED_COMMAND = auto()
    COMMAND = auto()


@dataclass(frozen=True, slots=True)
class LaunchRequest:
    """What the user has asked for.

    Attributes:
        place: The runs' parent directory or their coordinator, for messages.
        resume: The id given with `--resume`; empty without one, and None without the option.
        observe: `--observe` was given, with which a command does not continue its last run unasked.
        slurm: The enclosing Slurm job. At a submission, it has no id yet.
        on_cluster: The job goes to a standalone coordinator.
        attach: If a run is live at that coordinator, follow it instead of failing.
        once: The key of `--once`. A run that has finished at that coordinator with this key is not repeated.
        goes_back: `--step` was given, with which a run that has succeeded can be resumed too.
        is_launch: The request comes from a launcher below a command, such as a torchrun line in a shell script.

    """

    name: str
    place: str
    source: Source = Source.JOB_FILE
    fresh: bool = False
    resume: str | None = None
    observe: bool = False
    slurm: SlurmJob | None = None
    on_cluster: bool = False
    attach: bool = False
    once: str = ""
    goes_back: bool = False
    is_launch: bool = False

    @property
    def submits(self) -> bool:
        """Whether the launch is about to submit a Slurm job, and so runs outside an allocation."""
        return self.slurm is not None and not self.slurm.id


@dataclass(frozen=True, slots=True)
class Match:
    """How an earlier run with the same settings and as many arguments compares with this launch.

    Attributes:
        changed: The variables that had other values.
        other_arguments: How many arguments had other values.
        is_incidental: Those differences may have come about by themselves, as with today's date in a name.
        is_recorded: Releases up to 0.2.0 kept no record, so their runs continue only on request.
        has_twin: Another run had the same identity, at the same time or below the same command.
        other_contents: Those of the other arguments that name a file which the command has written.

    """

    changed: tuple[str, ...] = ()
    other_arguments: int = 0
    is_incidental: bool = False
    is_recorded: bool = True
    has_twin: bool = False
    other_contents: tuple[str, ...] = ()

    @property
    def distance(self) -> int:
        """The number of variables and arguments that differ."""
        return len(self.changed) + self.other_arguments

    @property
    def is_exact(self) -> bool:
        return self.is_recorded and not self.distance

    def describe(self) -> str:
        """Say how the run was started."""
        if self.other_arguments and self.other_arguments == len(self.other_contents):
            return f"another content of {', '.join(self.other_contents[:_MOST_NAMED])}"
        if self.other_arguments:
            return "other arguments"
        return f"other values of {', '.join(self.changed[:_MOST_NAMED])}" if self.changed else "another release"


class Relation(Enum):
    """What an earlier run is to a launch that recognizes its runs by their name."""

    SAME = auto()
    CHANGED = auto()
    """It is the same training, with other arguments."""
    OTHER = auto()
    """It may be another training, such as another member of a sweep."""


class PastRun(Protocol):
    """What is known of an earlier run."""

    @property
    def job(self) -> str: ...
    @property
    def folder(self) -> RunFolder: ...
    @property
    def state(self) -> str:
        """Its JobState, or "" if it has none yet."""

    @property
    def address(self) -> str: ...
    @property
    def is_live(self) -> bool: ...
    @property
    def slurm(self) -> SlurmJob | None:
        """The Slurm job that launched it last."""

    @property
    def standing(self) -> Standing | None:
        """The state of another Slurm job that holds the run, so that this launch cannot have it. Otherwise None."""

    @property
    def was_killed_by_slurm(self) -> bool: ...
    @property
    def saved_work(self) -> SavedWork: ...
    @property
    def lists_checkpoints(self) -> bool:
        """Its verdict names a checkpoint of zrun's."""

    @property
    def once_key(self) -> str: ...
    @property
    def match(self) -> Match | None:
        """How the run's command compares with this one, or None if they have too little in common."""

    @property
    def relation(self) -> Relation: ...
    @property
    def differences(self) -> str:
        """How the launch's arguments differ from the run's; "" if they do not."""

    @property
    def refusal(self) -> str:
        """Why the ranks refused to continue this run unasked, having found other settings; "" if they did not."""

    @property
    def edited(self) -> list[str]:
        """The modules and settings files that differ from those that it has read."""

    @property
    def deleted(self) -> list[str]:
        """Its output folders that are gone."""


@dataclass(frozen=True, slots=True)
class RunChoice:
    """The run that a launch should use.

    Attributes:
        folder: The run to resume, or None to start a new one.
        message: Explains the choice to the user.
        done: The run is not to be started: it has succeeded, or a cluster has it, and it is only followed.
        requeued: Slurm has killed every process of the previous launch, by a requeue or by ending its job.
        unasked: The run continues only because the command is the same.
        earlier_attempts: How many attempts the run made before it had this directory.
        warning: Says how the launch differs from the run that it continues.
        is_submitted: This Slurm job was submitted for the run.

    """

    folder: RunFolder | None
    message: str
    done: bool = False
    requeued: bool = False
    unasked: bool = False
    earlier_attempts: int = 0
    warning: str = ""
    is_submitted: bool = False


_NEW: Final = RunChoice(None, "")
"""Start a new run, without a message."""


def choose_run(request: LaunchRequest, runs: Sequence[PastRun]) -> RunChoice:
    """Choose among the runs of the request's name, which come newest first.

    Raises UsageError if the run that would continue is live, or if `--resume` cannot be honoured.
    """
    choice = _choose(request, runs)
    run = next((run for run in runs if run.folder == choice.folder), None)

    # Warn if the run continues with other arguments. An exact match needs no warning, because it differs only in what
    # nobody has chosen, such as a port.
    is_recognized = run is not None and run.match is not None and run.match.is_exact
    if run is None or choice.done or is_recognized or not run.differences:
        return choice
    return replace(choice, warning=describe_changes(run))


def choose_submitted(run: PastRun, slurm: SlurmJob, *, has_begun: bool) -> RunChoice:
    """Inside a Slurm job that zrun has submitted, take the run that was chosen at the submission.

    `has_begun` says that an earlier allocation of this job has started the run, so that this is a requeue.
    """
    if has_begun:
        return replace(_resume_requeued(run, slurm), is_submitted=True)
    # A run without a state is new. Any other may have lost its processes when an earlier Slurm job ended.
    return RunChoice(run.folder, "", requeued=bool(run.state) and run.was_killed_by_slurm, is_submitted=True)


def _choose(request: LaunchRequest, runs: Sequence[PastRun]) -> RunChoice:
    # This is `--resume=JOB`. A bare `--resume` is the empty string, and is handled further down.
    if request.resume:
        return _choose_by_id(request, runs, request.resume)

    # Each task of a Slurm job array continues only its own runs.
    task_runs = runs_of_task(request.slurm, runs)
    if request.source is Source.COMMAND:
        return _choose_by_command(request, task_runs)

    # Outside Slurm, a name may also continue a run that an array task has begun.
    choice = _choose_by_name(request, task_runs if request.slurm else runs)
    if choice.folder is not None or request.resume is None or not task_runs:
        return choice

    # The name alone would start a new run, but a bare `--resume` also continues one that has failed or was stopped.
    if run := last_of_training(task_runs):
        return _resume_on_request(request, run)
    return _choose_for_bare_resume(request, candidates=[], task_runs=task_runs)


def last_of_training(runs: Sequence[PastRun]) -> PastRun | None:
    """Return the newest run with the same arguments if it is unfinished, or else the newest run of this training.

    The result may have ended for good, which the caller must check.
    """
    same = next((run for run in runs if run.relation is Relation.SAME), None)
    if same is not None and is_unfinished(same):
        return same
    return next((run for run in runs if run.relation is not Relation.OTHER), None)


def is_unfinished(run: PastRun) -> bool:
    """Whether the run is live, or was interrupted from outside."""
    return run.state not in _ENDED_FOR_GOOD


def describe_changes(run: PastRun) -> str:
    """Return the warning for a launch that continues a run with other arguments."""
    changes = f"this launch differs from the last one of {run.job}: {run.differences}"
    if run.state in {"", JobState.PENDING} and run.saved_work is SavedWork.NONE:
        return changes  # a run that has begun may have a checkpoint that zrun does not know
    effect = "Whatever a checkpoint restores, such as the learning rate, keeps its saved value"
    return f"{changes}. {effect}; --fresh starts over"


def runs_of_task(slurm: SlurmJob | None, runs: Sequence[PastRun]) -> list[PastRun]:
    """Return the runs of this array task, or outside an array those of no task."""
    task = slurm.task if slurm else ""
    return [run for run in runs if (run.slurm.task if run.slurm else "") == task]


def describe_resume(saved: SavedWork, note: str = "") -> str:
    """Say what continuing a run will do. `note` is appended if there is something to resume from."""
    if saved is SavedWork.CERTAIN:
        return f"resuming it{note}"
    if saved is SavedWork.IF_LOADED:
        return f"resuming it{note}, provided that the script loads its checkpoint"
    if saved is SavedWork.IN_LAUNCHES:
        return "running the command again, whose training will say whether it resumes"
    return "zrun knows of no checkpoint that the script loads, so it runs from its start unless an argument names one"


def _choose_by_name(request: LaunchRequest, runs: Sequence[PastRun]) -> RunChoice:
    """Choose for a job file or a named command: the requeued run, or else the last run of this training."""
    slurm = request.slurm
    slurm_job_runs = [run for run in runs if slurm and run.slurm and run.slurm.id == slurm.id]
    if slurm and (requeued := _find_requeued_by_name(slurm, slurm_job_runs)):
        return _resume_requeued(requeued, slurm)
    if request.fresh:
        return _NEW

    runs_with_once_key = [run for run in runs if request.once and run.once_key == request.once]
    if runs_with_once_key and not last_of_training(runs):  # the key says that this is the same launch
        return _choose_on_cluster(request, runs_with_once_key[0])

    newest = last_of_training(slurm_job_runs) or last_of_training(runs)
    if newest is None:
        return _explain_other_trainings(runs)
    if request.on_cluster:
        return _choose_on_cluster(request, newest)
    if newest.standing is not None:
        return _follow_or_refuse_held(request, newest, newest.standing)

    job = newest.job
    if newest.state in _ENDED_FOR_GOOD:
        resume_command = f"`zrun resume {job}`" if request.source is Source.JOB_FILE else f"--resume={job}"
        advice = "" if newest.state == JobState.SUCCEEDED else f"; {resume_command} would continue it"
        return RunChoice(None, f"the last run of {request.name}, {job}, is {newest.state}{advice}")
    if newest.is_live:
        raise UsageError(
            f"{job} is live ({newest.state or 'starting'}) at {newest.address or 'an address not known yet'}",
            f"follow it with `zrun logs -f {job}`, stop it with `zrun stop {job}`, or pass --fresh",
        )
    return _resume_unfinished(newest)


def _follow_or_refuse_held(request: LaunchRequest, run: PastRun, standing: Standing) -> RunChoice:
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
    if not request.submits:
        raise UsageError(
            live_message, f"follow it with `zrun logs -f {job}`, stop it with `zrun stop {job}`, or pass --fresh"
        )
    return RunChoice(run.folder, f"{live_message}; following it (--fresh submits another)", done=True)


def _find_requeued_by_name(slurm: SlurmJob, allocation_runs: Sequence[PastRun]) -> PastRun | None:
    """Return the run that a requeue of this Slurm job has interrupted, if it is clear which one that is.

    A requeue runs the same batch script again. That script may hold a sweep, so the arguments decide. It may also draw
    a random tag, so its only run is taken even with other arguments.
    """
    interrupted = [run for run in allocation_runs if run.slurm and slurm.requeued_since(run.slurm)]
    if run := last_of_training(interrupted):
        return run
    if len(allocation_runs) == len(interrupted) == 1 and interrupted[0].state != JobState.SUCCEEDED:
        return interrupted[0]
    return None


def _explain_other_trainings(runs: Sequence[PastRun]) -> RunChoice:
    """Start a new run, and name an unfinished one that the user may have meant."""
    run = next((run for run in runs if is_unfinished(run) and not run.is_live), None)
    if run is None:
        if held := next((run for run in runs if run.standing is not None), None):
            why = f"{held.job} is live, but this launch differs from it: {held.differences}"
            return RunChoice(None, f"{why}; starting another run")
        return _NEW
    why = f"{run.job} did not finish, but this launch differs from it: {run.differences}"
    return RunChoice(None, f"{why}; starting a new run (--resume={run.job} would continue that one)")


def _choose_on_cluster(request: LaunchRequest, newest: PastRun) -> RunChoice:
    """Choose at a standalone coordinator, given the newest run of this training there."""
    job = newest.job
    address = request.place
    if newest.is_live and not request.attach:
        raise UsageError(f"{job} is live ({newest.state}) at {address}", "stop it, or pass --attach or --fresh")
    if newest.is_live and request.once and newest.once_key not in ("", request.once):
        raise UsageError(
            f"{job} is live at {address}, but was launched with another --once key",
            "stop it first, or pass --fresh; following it would ignore this launch's settings",
        )

    if newest.state == JobState.PREEMPTED:
        return RunChoice(newest.folder, f"{job} was preempted; resuming it at {address}")
    if newest.is_live or (request.once and newest.once_key == request.once):
        condition = "live" if newest.is_live else newest.state
        return RunChoice(newest.folder, f"{job} is {condition} at {address}; following it", done=True)
    resume_command = f"`zrun resume {job} --coordinator {address}`"
    return RunChoice(
        None, f"the last run of {request.name}, {job}, is {newest.state}; {resume_command} would continue it"
    )


def _choose_by_command(request: LaunchRequest, task_runs: Sequence[PastRun]) -> RunChoice:
    """Choose for a command without `--name`, which is recognized by its words and variables."""
    comparable_runs = [(run, match) for run in task_runs if (match := run.match) is not None]
    if requeued := _choose_requeued(request, comparable_runs):
        return requeued

    exact_matches = [(run, match) for run, match in comparable_runs if match.is_exact]
    if request.resume is not None:
        # If no run matches exactly, `--resume` also accepts one that was started with other variables.
        with_same_arguments = [(run, match) for run, match in comparable_runs if not match.other_arguments]
        return _choose_for_bare_resume(request, _unedited_first(exact_matches) or with_same_arguments, task_runs)

    if request.fresh or request.observe or not comparable_runs:
        return _NEW
    if not exact_matches:
        closest_run, closest_match = min(comparable_runs, key=lambda pair: pair[1].distance)
        return _explain_mismatch(closest_run, closest_match)
    if live := next((run for run, _ in exact_matches if run.is_live), None):
        return RunChoice(None, f"{live.job} is live with the same command; starting another run")

    run, match = _unedited_first(exact_matches)[0]
    # A refusal also leaves the run FAILED. That case goes on to `_start_over` below, whose message gives the reason.
    if run.state in _ENDED_FOR_GOOD and not run.refusal:
        can_continue = run.state != JobState.SUCCEEDED and run.lists_checkpoints
        message = f"starting over; --resume={run.job} would continue that {run.state} run"
        return RunChoice(None, message) if can_continue else _NEW

    # Another run had the very same command. Nothing says which of the two this launch should continue.
    if match.has_twin:
        return _explain_twin(request, run)

    changes = [*(f"{file} was edited" for file in run.edited), *(f"{folder} was deleted" for folder in run.deleted)]
    if run.refusal or changes:
        return _start_over(run, run.refusal or ", ".join(changes[:_MOST_NAMED]))
    return replace(_resume_unfinished(run, " (--fresh starts over)"), unasked=True)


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
        if not run.edited:
            if run.state != JobState.SUCCEEDED:
                ordered.insert(0, ordered.pop(position))
            break
    return ordered


def _choose_requeued(request: LaunchRequest, earlier: Sequence[tuple[PastRun, Match]]) -> RunChoice | None:
    """Resume this command's run from before a requeue of the Slurm job, if there is one.

    A requeue runs the same batch script again, so an edit or an incidental difference is no obstacle. But that script
    may hold a sweep. So of this Slurm job's runs, only the first of these groups that is not empty is considered:

    1. those with the same arguments and variables, and with unedited files;
    2. those with the same arguments and variables;
    3. a run that differs only incidentally, as by today's date, if there is no second such run.
    """
    slurm = request.slurm
    if slurm is None or not slurm.restarts:
        return None

    job_runs = [(run, match) for run, match in earlier if run.slurm and run.slurm.id == slurm.id]
    exact = [(run, match) for run, match in job_runs if not match.distance]
    similar = [(run, match) for run, match in job_runs if match.is_incidental]
    unedited = [(run, match) for run, match in exact if not run.edited]
    candidates = unedited or exact
    if not candidates and len(similar) == 1:
        candidates = similar

    for run, match in candidates:
        was_interrupted = run.slurm and slurm.requeued_since(run.slurm) and run.state != JobState.SUCCEEDED
        # If a command has made the same launch several times, nothing says which of the runs is this launch's.
        if was_interrupted and not (match.has_twin and request.is_launch):
            choice = _resume_requeued(run, slurm)
            if not match.distance:
                return choice
            return replace(choice, message=f"{choice.message} (it was started with {match.describe()})", unasked=True)
    return None


def _explain_mismatch(run: PastRun, match: Match) -> RunChoice:
    """Start a new run. Name the most similar earlier one, if the user may have meant to continue that."""
    is_worth_naming = run.state not in _ENDED_FOR_GOOD or (run.state == JobState.STOPPED and run.lists_checkpoints)
    if not is_worth_naming or run.is_live:
        return _NEW
    return _start_over(run, f"was started with {match.describe()}")


def _explain_twin(request: LaunchRequest, run: PastRun) -> RunChoice:
    if request.is_launch:
        return _start_over(run, "its command made this very launch several times")
    why = f"{run.job} did not finish, but this command ran several times at once"
    return RunChoice(None, f"{why}; starting over (--resume=JOB picks a run, and --name tells them apart)")


def _start_over(run: PastRun, why: str) -> RunChoice:
    return RunChoice(None, f"{run.job} did not finish, but {why}; starting over (--resume={run.job} would continue it)")


def _choose_for_bare_resume(
    request: LaunchRequest, candidates: Sequence[tuple[PastRun, Match]], task_runs: Sequence[PastRun]
) -> RunChoice:
    """Choose for `--resume` without an id: the first candidate, unless that is ambiguous.

    Without any run to continue, start one, so that `--resume` can stay in a batch script or manifest.
    """
    if not candidates:
        if other := next((run for run in task_runs if run.state != JobState.SUCCEEDED), None):
            hint = f"--resume={other.job} continues the newest run of {request.name} with these arguments"
            raise UsageError(f"--resume: this command has no run in {request.place}", hint)
        return RunChoice(None, "--resume: this command has no run yet")

    newest, match = candidates[0]
    unfinished = [run.job for run, _ in candidates if run.state != JobState.SUCCEEDED]
    # Runs with other variables, or twins, may be the members of a sweep. Then the newest need not be the one meant.
    if len(unfinished) > 1 and (match.changed or match.has_twin):
        listed = ", ".join(unfinished[:_MOST_NAMED])
        raise UsageError(f"--resume could mean several runs: {listed}", "choose one with --resume=JOB")
    return _resume_on_request(request, newest)


def _choose_by_id(request: LaunchRequest, runs: Sequence[PastRun], job: str) -> RunChoice:
    if run := next((run for run in runs if run.job == job), None):
        slurm = request.slurm
        if request.source is Source.JOB_FILE and slurm and run.slurm and slurm.requeued_since(run.slurm):
            return _resume_requeued(run, slurm)  # the option has stayed in the batch script
        return _resume_on_request(request, run)

    hint = "`zrun ls` lists the runs; give the same script, --name and --run-dir as then"
    raise UsageError(f"--resume: {job} is not a run of {request.name} in {request.place}", hint)


def _resume_on_request(request: LaunchRequest, run: PastRun) -> RunChoice:
    job = run.job
    if run.standing is not None:
        return _follow_or_refuse_held(request, run, run.standing)
    if run.state == JobState.SUCCEEDED and not request.goes_back:
        raise UsageError(f"{job} has SUCCEEDED; there is nothing to resume", "leave out --resume to start over")
    if run.is_live:
        raise UsageError(f"{job} is live", f"follow it with `zrun logs -f {job}`, or stop it with `zrun stop {job}`")

    if run.state in _ENDED_FOR_GOOD:
        message = f"{job} is {run.state}; {describe_resume(run.saved_work)}"
        return RunChoice(run.folder, message, requeued=run.was_killed_by_slurm)
    return _resume_unfinished(run)


def _resume_unfinished(run: PastRun, note: str = "") -> RunChoice:
    """Resume a run that was preempted, or that is neither final nor live."""
    fate = "was preempted" if run.state == JobState.PREEMPTED else "was interrupted"
    description = describe_resume(run.saved_work, note)
    return RunChoice(run.folder, f"{run.job} {fate}; {description}", requeued=run.was_killed_by_slurm)


def _resume_requeued(run: PastRun, slurm: SlurmJob) -> RunChoice:
    """After a requeue, resume the run in any state except SUCCEEDED; Slurm has killed the previous launch."""
    if run.state == JobState.SUCCEEDED:
        return RunChoice(run.folder, f"{run.job} had already SUCCEEDED when Slurm requeued job {slurm.id}", done=True)
    saved = run.saved_work
    description = f"resuming {run.job}" if saved is SavedWork.CERTAIN else f"{run.job}: {describe_resume(saved)}"
    return RunChoice(
        run.folder, f"Slurm requeued job {slurm.id} (restart {slurm.restarts}); {description}", requeued=True
    )
