"""The events that `ResumeMachine` handles. It answers each with a list of the actions in actions.py.

The machine makes one *decision*: whether a restarted script has loaded its checkpoint, or has *started over*. That may
have to wait for a *warm-up*, a few steps that a script takes before it loads.
"""

from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from zrun.restart.verify.resume import Resume


class DecisionPoint(Enum):
    """Why the decision cannot wait any longer."""

    TRAINING = auto()
    """The script is training in earnest, so no load is expected any more."""
    SAVE = auto()
    """The script is about to save, or to replace an earlier checkpoint."""
    END = auto()
    """The script has ended without an error."""


@dataclass(frozen=True, slots=True)
class LoadSeen:
    """Some rank has read a checkpoint before its first step, or has confirmed a later load."""


@dataclass(frozen=True, slots=True)
class StateRestored:
    """zrun has restored its own state, so the script need not load anything."""


@dataclass(frozen=True, slots=True)
class ReadsExamined:
    """The checkpoints that the ranks have read so far were compared with the script's weights."""

    resume: Resume | None
    """What the verifier would check. It is None if the weights of one of those saves are unknown."""
    weights_differ: bool
    """The weights are not those of any of the saves, and the load may be yet to come."""
    is_told_to_load: bool
    """zrun has passed the script a checkpoint, or the job has `restart.args`."""


@dataclass(frozen=True, slots=True)
class FirstStepTaken:
    """This process has completed its first step."""

    in_framework: bool
    """A framework such as Trainer runs the loop. It has finished loading before its first step."""


@dataclass(frozen=True, slots=True)
class LaterLoadAssessed:
    """The answer to `AssessLaterLoad`."""

    is_possible: bool


@dataclass(frozen=True, slots=True)
class UpdateBegins:
    """The script is about to update its weights again, in a warm-up or after a refusal."""

    completed_steps: int
    in_framework: bool


@dataclass(frozen=True, slots=True)
class DecisionDue:
    """The decision must be made now. Any load by another rank has been reported before this event."""

    occasion: DecisionPoint
    is_told_to_load: bool


@dataclass(frozen=True, slots=True)
class CheckpointIgnored:
    """The answer to `FindIgnoredCheckpoint`, if the script could have read one."""

    path: Path
    occasion: DecisionPoint
    is_own_file: bool
    """This rank has written the file, or stands in for the rank that has."""


@dataclass(frozen=True, slots=True)
class StartOverRefused:
    """The attempt must end with `error`, so that zrun can start the script in another way."""

    error: BaseException


@dataclass(frozen=True, slots=True)
class StartOverAccepted:
    """The attempt goes on without the checkpoint at `path`."""

    path: Path | str
    advice: str = ""


@dataclass(frozen=True, slots=True)
class DecidedByOthers:
    """This process is a worker of the script, and earlier processes of the attempt have made the decision."""


Event = (
    LoadSeen
    | StateRestored
    | ReadsExamined
    | FirstStepTaken
    | LaterLoadAssessed
    | UpdateBegins
    | DecisionDue
    | CheckpointIgnored
    | StartOverRefused
    | StartOverAccepted
    | DecidedByOthers
)
