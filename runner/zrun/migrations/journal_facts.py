"""Collects what a job's journal proves under any rules: its attempts, its checkpoints and where it is to resume.

Events are observations and requests, so they hold whichever decisions a replay derives from them.
"""

from dataclasses import dataclass, field
from typing import Any

from zrun.core.moves import Move
from zrun.decisions.events import (
    AttemptStarted,
    CheckpointCommitted,
    Command,
    DurationOver,
    Event,
    NodeHeard,
    ProgressVerified,
    ProtectionReported,
    RiskReported,
    Submitted,
)
from zrun.wire.report import Doing, Persisted, Protection
from zrun.wire.risks import ResumeRisk


@dataclass(slots=True)
class ReportedAttempt:
    """What the nodes have reported of one attempt. The times are those of their first and their last report."""

    first_at: float
    last_at: float
    reports: dict[str, NodeHeard] = field(default_factory=dict)
    """Each node's last report in which the attempt had not been cleared away."""
    start: AttemptStarted | None = None
    completed: int = 0
    protection: Protection | None = None
    risks: list[ResumeRisk] = field(default_factory=list)
    was_interrupted: bool = False
    """A rank has failed, or the ranks were asked to end."""

    @property
    def has_succeeded(self) -> bool:
        return not self.was_interrupted and all(report.doing is Doing.FINISHED for report in self.reports.values())


@dataclass(slots=True)
class JournalFacts:
    """The facts of one job. Pass it each of the job's events in order."""

    attempts: dict[int, ReportedAttempt] = field(default_factory=dict)
    checkpoint_paths: dict[tuple[int, int], str] = field(default_factory=dict)
    """By attempt and step."""
    written_snapshot: Persisted | None = None
    """The newest checkpoint, if it is a snapshot that was written to disk and has not been rolled back."""

    # Where the next attempt starts. These have the meaning of the same fields of `Job`.
    resume: str = "auto"
    fresh: bool = False
    rollback_step: int | None = None
    launched_after: int = 0

    resumed_at: float | None = None
    """The time of the latest resume."""
    is_told_to_end: bool = False
    """A stop or a preemption has come since then."""
    _configured_resume: str = "auto"
    _seen: dict[tuple[str, str], int] = field(default_factory=dict)
    """The newest attempt that each start of an agent has acknowledged, by node and boot."""

    @property
    def highest_attempt(self) -> int:
        return max(self.attempts, default=0)

    def note(self, event: Event, at: float) -> None:
        match event:
            case Submitted():
                self.resume = self._configured_resume = _read_resume(event.spec)
                self.fresh = event.fresh
            case Command(what="resume"):
                self._note_resume(event, at)
            case Command(what="stop" | "stop_now" | "preempt") | DurationOver():
                self.is_told_to_end = True
            case NodeHeard():
                self._note_report(event, at)
                if (written := event.persisted) is not None and written.step:  # a snapshot has become a checkpoint
                    self._note_written_snapshot(written)
            case CheckpointCommitted():
                self._note_checkpoint(event.attempt, event.step, event.path)
            case AttemptStarted() if event.attempt in self.attempts:
                self.attempts[event.attempt].start = event
            case ProgressVerified():
                self._note_step(event.attempt, event.step)
            case ProtectionReported() if event.attempt in self.attempts:
                self.attempts[event.attempt].protection = event.protection
            case RiskReported() if event.attempt in self.attempts:
                self.attempts[event.attempt].risks.append(event.risk)
            case _:
                pass

    def _note_report(self, event: NodeHeard, at: float) -> None:
        # An attempt that an agent has in its very first report may be left over from a lost journal.
        previously_seen = self._seen.get((event.node, event.boot), event.seen)
        self._seen[event.node, event.boot] = event.seen
        if event.seen > previously_seen:
            self.attempts.setdefault(event.seen, ReportedAttempt(at, at)).reports[event.node] = event

        attempt = self.attempts.get(event.attempt)
        if attempt is None or event.doing is Doing.IDLE:
            return
        attempt.reports[event.node] = event
        attempt.last_at = at
        if event.doing in {Doing.FAILED, Doing.STOPPING} or event.stopped_at is not None or event.term_seen:
            attempt.was_interrupted = True

    def _note_step(self, number: int, step: int) -> None:
        if (attempt := self.attempts.get(number)) is not None:
            attempt.completed = max(attempt.completed, step)

    def _note_checkpoint(self, attempt: int, step: int, path: str) -> None:
        self._note_step(attempt, step)
        self.checkpoint_paths[attempt, step] = path
        self.written_snapshot = None
        if attempt > self.launched_after:
            self.resume = "auto"
            self.fresh = False
            self.rollback_step = None

    def _note_written_snapshot(self, written: Persisted) -> None:
        if (written.attempt, written.step) not in self.checkpoint_paths:  # a node repeats it in later reports
            self._note_checkpoint(written.attempt, written.step, written.path)
            self.written_snapshot = written

    def _note_resume(self, command: Command, at: float) -> None:
        options = command.options
        self.resumed_at = at
        self.is_told_to_end = False
        self.launched_after = self.highest_attempt
        if "moved" in options:
            move = Move(**options["moved"])
            self.resume = move.apply(self.resume)
            self._configured_resume = move.apply(self._configured_resume)
            self.checkpoint_paths = {key: move.apply(path) for key, path in self.checkpoint_paths.items()}

        if isinstance(options.get("step"), int):
            self.resume = "auto"
            self.rollback_step = options["step"]
            self.written_snapshot = None
        if isinstance(options.get("spec"), dict):
            configured = _read_resume(options["spec"])
            if configured != self._configured_resume:
                self.resume = self._configured_resume = configured
        if isinstance(options.get("resume"), str):
            self.resume = options["resume"] or self.resume


def _read_resume(spec: dict[str, Any]) -> str:
    return str(spec.get("checkpoint", {}).get("resume", "auto"))
