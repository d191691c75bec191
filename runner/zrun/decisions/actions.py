"""Actions that the job state machine returns for the coordinator to carry out; see events.py for its inputs.

Every action has `because`, the journal number of the event that caused it.

Actions never leave the process, so they are dataclasses.
"""

from dataclasses import dataclass
from typing import Any

from zrun.core.states import FaultClass, JobState, ReasonCode
from zrun.wire.order import JobOrder


@dataclass(frozen=True, slots=True)
class SendDesiredState:
    """Send the desired state to a node's agent until its report matches. `boot` identifies one start of that agent."""

    node: str
    boot: str
    order: JobOrder
    because: int


@dataclass(frozen=True, slots=True)
class PublishState:
    """Publish a new job state or reason to the log, events.jsonl and the dashboard."""

    state: JobState
    reason: str
    because: int
    reason_code: ReasonCode | None = None


@dataclass(frozen=True, slots=True)
class OpenIncident:
    """Start collecting evidence in incidents/NNNN. With `suspicion`, a hang is suspected but the attempt still runs."""

    number: int
    attempt: int
    fault: FaultClass
    headline: str
    suspicion: bool
    because: int
    has_paths: bool = False
    """The headline says that the ranks have taken different paths."""


@dataclass(frozen=True, slots=True)
class UpdateIncident:
    """Rewrite incident.json because more is known about an open incident."""

    number: int
    because: int


@dataclass(frozen=True, slots=True)
class CloseIncident:
    """Close an incident. `resolution` says whether the job recovered, gave up or had a false alarm."""

    number: int
    resolution: str
    because: int


@dataclass(frozen=True, slots=True)
class FinishJob:
    """Write the final verdict.json and release the job's agents."""

    state: JobState
    reason: str
    timed_out: bool
    because: int


@dataclass(frozen=True, slots=True)
class RecordEvent:
    """Append a line to events.jsonl without changing any state."""

    what: str
    fields: dict[str, Any]
    because: int


@dataclass(frozen=True, slots=True)
class RecordNodeFault:
    """Like StrikeNode below, for a node that could not start a job that runs on other nodes."""

    node: str
    why: str
    because: int


@dataclass(frozen=True, slots=True)
class StrikeNode:
    """Count an incident toward a node's quarantine, which keeps jobs off it.

    With `hardware`, one incident is enough for the quarantine.
    """

    node: str
    why: str
    because: int
    hardware: bool = False


Action = (
    SendDesiredState
    | PublishState
    | OpenIncident
    | UpdateIncident
    | CloseIncident
    | FinishJob
    | RecordEvent
    | RecordNodeFault
    | StrikeNode
)
