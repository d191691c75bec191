"""The actions that `ResumeMachine` returns, and that `Resumption` carries out in order.

The machine decides whether a restarted script has loaded its checkpoint, from the files that the script reads.

A `Command` is simply carried out. A `Question` asks for a fact that is slow to get from shared storage, and is answered
by one of the events in events.py.

A *warm-up* is a few steps that a script takes before it loads. The *verifier* compares the loaded weights with a
*reference*, a sample that was taken at the save.
"""

from dataclasses import dataclass
from pathlib import Path

from zrun.restart.script_saves.resumption.events import DecisionPoint
from zrun.restart.verify.resume import Resume


@dataclass(frozen=True, slots=True)
class RecordFirstStep:
    """Note in the ledger that this process trains."""


@dataclass(frozen=True, slots=True)
class RecordLateLoad:
    """Note in the ledger that the script has resumed after a warm-up."""


@dataclass(frozen=True, slots=True)
class RecordRestore:
    """Note in the ledger that the attempt has resumed, and cancel any check of the script's checkpoint."""


@dataclass(frozen=True, slots=True)
class WatchNextUpdate:
    """Examine the script's reads again before its next update."""


@dataclass(frozen=True, slots=True)
class StopWatching:
    """Examine no more reads, and have the agent told of the decision."""


@dataclass(frozen=True, slots=True)
class AcceptReads:
    """Conclude that the script has loaded the save that it has read.

    If that save has no reference, nothing can be verified, and the step count continues from it unchecked.
    """

    has_reference: bool


@dataclass(frozen=True, slots=True)
class VerifyNow:
    """Have the verifier check `resume` without waiting for the next update."""

    resume: Resume


@dataclass(frozen=True, slots=True)
class ReportStartOver:
    """Report the resume risk that the script trains without the checkpoint at `path`."""

    path: Path | str
    advice: str = ""


@dataclass(frozen=True, slots=True)
class ReportUnseenResume:
    """Say that the script has resumed from a file that zrun does not know, and so from an unknown step."""


@dataclass(frozen=True, slots=True)
class Raise:
    """Raise `error` in the script."""

    error: BaseException


@dataclass(frozen=True, slots=True)
class AssessLaterLoad:
    """Find out whether the script may still load a checkpoint. Answer with `LaterLoadAssessed`."""


@dataclass(frozen=True, slots=True)
class PrepareDecision:
    """Look for a load by another rank one last time. Answer with `DecisionDue`."""


@dataclass(frozen=True, slots=True)
class FindIgnoredCheckpoint:
    """Look for a checkpoint that the script could have read. If there is one, answer with `CheckpointIgnored`."""

    occasion: DecisionPoint


@dataclass(frozen=True, slots=True)
class SeekAnotherWay:
    """Find out whether a restart could make the script load. Answer with `StartOverRefused` or `StartOverAccepted`."""

    path: Path


Command = (
    RecordFirstStep
    | RecordLateLoad
    | RecordRestore
    | WatchNextUpdate
    | StopWatching
    | AcceptReads
    | VerifyNow
    | ReportStartOver
    | ReportUnseenResume
    | Raise
)
Question = AssessLaterLoad | PrepareDecision | FindIgnoredCheckpoint | SeekAnotherWay
Action = Command | Question
