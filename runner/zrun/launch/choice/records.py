"""The inputs and the result of `choose_run`: what the user asks for, the earlier runs, and the choice."""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, Protocol

from zrun.client.slurm_standing import Standing
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.launch.supervisor.slurm_job import SlurmJob

ENDED_FOR_GOOD: Final = FINAL - {JobState.PREEMPTED}
"""A run in one of these states continues only on request, or after a requeue."""
MOST_NAMED: Final = 5
"""How many files, variables or runs a message lists."""


class Source(Enum):
    """How a launch was asked for, which says how its runs are recognized."""

    JOB_FILE = auto()
    NAMED_COMMAND = auto()
    """A command whose job the user has named."""
    COMMAND = auto()


@dataclass(frozen=True, slots=True)
class LaunchRequest:
    """What the user has asked for.

    Attributes:
        place: The runs' parent directory or their coordinator, for messages.
        resume: The id or name in `--resume=JOB`. It is "" for a bare `--resume`, and None without the option.
        observe: `--observe` was given. A command then continues its last run only with `--resume`.
        slurm: The enclosing Slurm job. At a submission, it has no id yet.
        on_cluster: The job goes to a standalone coordinator.
        attach: If a run is live at that coordinator, follow it instead of failing.
        once_key: The key of `--once`. A run that has finished at that coordinator with this key is not repeated.
        has_step_option: `--step` was given, with which a run that has succeeded can be resumed too.
        is_launch: The request comes from a launcher below a command, such as a torchrun line in a shell script.
        has_hidden_arguments: submitit runs the command, which is then the same whatever function it calls.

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
    once_key: str = ""
    has_step_option: bool = False
    is_launch: bool = False
    has_hidden_arguments: bool = False

    @property
    def is_slurm_submission(self) -> bool:
        """Whether the launch is about to submit a Slurm job, and so runs outside an allocation."""
        return self.slurm is not None and not self.slurm.id

    def may_mean(self, run: "PastRun") -> bool:
        """Whether an equal command may mean that run. With hidden arguments, it must be of the same Slurm job."""
        if self.slurm is None or not self.has_hidden_arguments:
            return True
        return run.slurm is not None and run.slurm.id == self.slurm.id


@dataclass(frozen=True, slots=True)
class Match:
    """How an earlier run with the same settings and as many arguments compares with this launch.

    Attributes:
        changed_variables: The environment variables that had other values.
        other_arguments: How many arguments had other values.
        is_incidental: Those differences may have come about by themselves, as with today's date in a name.
        is_recorded: Releases up to 0.2.0 kept no record, so their runs continue only on request.
        has_twin: An identical launch ran at the same time or below the same command, so either run may be meant.
        other_contents: The differing arguments that name a file which the command has written, such as a config.

    """

    changed_variables: tuple[str, ...] = ()
    other_arguments: int = 0
    is_incidental: bool = False
    is_recorded: bool = True
    has_twin: bool = False
    other_contents: tuple[str, ...] = ()

    @property
    def distance(self) -> int:
        """The number of variables and arguments that differ."""
        return len(self.changed_variables) + self.other_arguments

    @property
    def is_exact(self) -> bool:
        return self.is_recorded and not self.distance

    def describe(self) -> str:
        """Name what the run was started with, in contrast to this launch, such as "other values of LR"."""
        if self.other_arguments and self.other_arguments == len(self.other_contents):
            return f"another content of {', '.join(self.other_contents[:MOST_NAMED])}"
        if self.other_arguments:
            return "other arguments"
        if self.changed_variables:
            return f"other values of {', '.join(self.changed_variables[:MOST_NAMED])}"
        return "another release"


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
    def occupying_slurm_status(self) -> Standing | None:
        """The state of another Slurm job that holds the run, so that this launch cannot have it. Otherwise None."""

    @property
    def was_killed_by_slurm(self) -> bool: ...
    @property
    def saved_work(self) -> SavedWork: ...
    @property
    def lists_checkpoints(self) -> bool:
        """Its verdict names a checkpoint of zrun's."""

    @property
    def has_script_saved(self) -> bool:
        """Its script has a checkpoint of its own, which it may load in any run."""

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
    def edited_files(self) -> list[str]:
        """The modules and settings files that differ from those that it has read."""

    @property
    def deleted_output_folders(self) -> list[str]:
        """Its output folders that are gone."""


def is_unfinished(run: PastRun) -> bool:
    """Whether the run is live, or was interrupted from outside."""
    return run.state not in ENDED_FOR_GOOD


@dataclass(frozen=True, slots=True)
class RunChoice:
    """The run that a launch should use.

    Attributes:
        folder: The run to resume, or None to start a new one.
        message: Explains the choice to the user.
        needs_no_start: The run has succeeded, or a cluster has it, and it is only followed.
        was_killed_by_slurm: Slurm has killed every process of the previous launch, by a requeue or by ending its job.
        is_implicit_resume: The run continues only because the command is the same.
        earlier_attempts: How many attempts the run made before it had this directory.
        warning: Says how the launch differs from the run that it continues.
        is_submitted: This Slurm job was submitted for the run.
        is_requeue: A scheduler has repeated the command, so nobody has chosen the files that it now finds.

    """

    folder: RunFolder | None
    message: str
    needs_no_start: bool = False
    was_killed_by_slurm: bool = False
    is_implicit_resume: bool = False
    earlier_attempts: int = 0
    warning: str = ""
    is_submitted: bool = False
    is_requeue: bool = False


NEW_RUN: Final = RunChoice(None, "")
"""Start a new run, without a message."""
