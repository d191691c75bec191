"""The events that `ResumeMachine` handles. It answers each with a list of the actions in actions.py.

The machine makes one *decision*: whether a restarted script has loaded its checkpoint, or has *started over*. That may
have to wait for a *warm-up*, a few steps that a script takes before it loads.

Some actions are questions, which shell.py answers with a further event. A plain loop that never loads has these:

1. `FirstStepTaken`, and then `LaterLoadAssessed`.
2. `UpdateBegins` at each step of the warm-up, if a later load is possible.
3. `DecisionDue`, and then `CheckpointIgnored` if there was one to load.
4. `StartOverRefused` or `StartOverAccepted`.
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
    """The saves that were read, with the samples of their weights. None if the weights of one of them are unknown."""
    weights_differ: bool
    """The script's weights match none of those saves. It may have read a file without having applied it yet."""
    is_told_to_load: bool
    """zrun has passed the script a checkpoint, or the job has `restart.args`."""


@dataclass(frozen=True, slots=True)
class FirstStepTaken:
    """This process has completed its first step."""

    in_framework: bool
    """A framework such as Trainer runs the loop. It has finished loading before its first step."""


@dataclass(frozen=True, slots=True)
class LaterLoadAssessed:
    """Answers the action `AssessLaterLoad`: may the script still load a checkpoint, now that it has taken a step?"""

    is_possible: bool


@dataclass(frozen=True, slots=True)
class UpdateBegins:
    """The script is about to update its weights.

    This is sent only during a warm-up, or if the script has caught the error of `StartOverRefused` and trains on.
    """

    completed_steps: int
    in_framework: bool


@dataclass(frozen=True, slots=True)
class DecisionDue:
    """The decision must be made now. Any load by another rank has been reported before this event."""

    occasion: DecisionPoint
    is_told_to_load: bool
    has_loaded_optimizer: bool = False
    """The optimizer has begun with a state, and with another one than in the first attempt."""


@dataclass(frozen=True, slots=True)
class CheckpointIgnored:
    """Answers the action `FindIgnoredCheckpoint`: the script could have loaded `path`, and has not."""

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
