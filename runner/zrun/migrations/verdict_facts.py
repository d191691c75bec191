"""Reads from a verdict.json of any release what that release has decided."""

from typing import Any, Literal

import msgspec

from zrun.core.states import FaultClass, JobState, ReasonCode
from zrun.decisions.job.state import Outcome
from zrun.migrations.wording import add_reason_code


class ShownAttempt(msgspec.Struct, frozen=True):
    attempt: int
    outcome: Outcome | Literal["refused"] | None
    nodes: tuple[str, ...]
    ordered_at_s: float
    ended_at_s: float | None
    quarantined: tuple[str, ...]

    @property
    def own_outcome(self) -> Outcome | None:
        """The outcome as the job machine has it. There, only its incident tells a refusal from another fault."""
        return "fault" if self.outcome == "refused" else self.outcome


class ShownIncident(msgspec.Struct, frozen=True):
    id: int
    attempt: int
    fault: FaultClass = msgspec.field(name="class")
    rank: int | None
    step: int | None
    suspicion: bool
    open: bool
    headline: str
    opened_at_s: float
    closed_at_s: float | None
    after_step: int | msgspec.UnsetType | None = msgspec.UNSET


class ShownCheckpoint(msgspec.Struct, frozen=True):
    attempt: int
    step: int
    tier: str
    name: str
    batch: str | None
    bytes: int
    seconds: float | None
    blocked_s: float = 0.0


class ShownJob(msgspec.Struct, frozen=True):
    """The keys with a default are those that the first releases did not write."""

    state: JobState
    reason: str
    reason_code: ReasonCode | None
    exit_code: int | None
    attempt: int
    attempts: list[ShownAttempt]
    incidents: list[ShownIncident]
    checkpoints: list[ShownCheckpoint]
    quarantined: list[str]
    skipped_data: dict[str, str] = {}


def read_shown_job(verdict: dict[str, Any]) -> ShownJob | None:
    """Return None if the verdict is missing or damaged."""
    try:
        # A launch marks the verdict as PENDING before its coordinator starts, and keeps there what that replaces.
        before_resume = verdict.get("before_resume", verdict)
        return msgspec.convert({**verdict, **add_reason_code({**before_resume})}, ShownJob)
    except (msgspec.ValidationError, TypeError):
        return None
