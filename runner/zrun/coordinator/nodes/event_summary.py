"""Remembers which events a job's state machine has received, so that reports.py derives none of them twice.

The summary is rebuilt from the journal, so no event is repeated after a coordinator restart either.

It also limits how often progress is looked up. That takes a *scan* of the heartbeats, or *rows*, of all ranks.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from zrun.core.diagnosis.risks import FILES_EDITED
from zrun.decisions.events import (
    AttemptStarted,
    BadLossReported,
    CheckpointCommitted,
    CheckpointsPruned,
    Command,
    CoordinatorStarted,
    DurationOver,
    Event,
    FindingReported,
    NodeGone,
    NodeHeard,
    NodeSilent,
    ProgressVerified,
    ProtectionReported,
    RankEnded,
    RiskReported,
    RollCalled,
    SaveFailed,
    ScriptSaved,
    Suspected,
    Suspended,
    Waits,
    WatchInterrupted,
)
from zrun.wire.findings import Finding, is_new_finding
from zrun.wire.metrics import BadLoss
from zrun.wire.risks import ResumeRisk

LARGE_ATTEMPT_NODES: Final = 16
SCAN_S_PER_NODE: Final = 0.002
"""Minimum interval, per node, between full row scans of a large attempt; every report could otherwise cause one."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """The newest attempt and its nodes. `devices` are the job's GPUs on the reporting node."""

    attempt: int
    nodes: tuple[str, ...]
    devices: tuple[int, ...] | None = None


@dataclass(slots=True)
class EventSummary:
    """A summary of the events that one job's machine has received.

    Fields change through `note`. Those marked "not journaled" are set directly, and start afresh with each coordinator.
    """

    # The nodes.
    heard: dict[str, NodeHeard] = field(default_factory=dict)
    """Each node's last journaled state. It is dropped when the node is gone or silent, or the coordinator restarts."""
    waits: str = ""
    """Why the job is waiting for nodes."""
    silent: set[str] = field(default_factory=set)
    """The nodes that were declared silent, and have not reported since."""

    # The attempts: their failures, starts and progress.
    failures: dict[tuple[str, int], list[dict[str, Any]]] = field(default_factory=dict)
    """The ranks' failures, by node and attempt."""
    started: int = 0
    """The newest attempt that has made a first step."""
    origin_unknown: bool = False
    """Whether the started attempt has yet to say where it resumed. A script may load its state after warm-up steps."""
    alive: int = 0
    """The newest attempt with an AttemptStarted event. Unlike `started`, this includes a script that has no steps."""
    running_since: dict[int, float] = field(default_factory=dict)
    """By attempt, the machine time since which all its nodes have run without a step; not journaled."""
    verified: tuple[int, int] = (0, 0)
    """The attempt and step of the newest journaled progress."""
    verified_at: float = 0.0
    looked_at: float = 0.0
    """Time of the last full row scan of a large attempt; not journaled."""
    ended: dict[int, set[str]] = field(default_factory=dict)
    """By attempt, the nodes that have reported its end; not journaled."""

    # The saves.
    saved: set[tuple[int, int, str]] = field(default_factory=set)
    """The attempt, step and tier of each checkpoint."""
    script_saved: tuple[int, int] = (0, 0)
    """The attempt and step of the script's own newest checkpoint."""
    protection: ProtectionReported | None = None
    """The newest report of how the job's training state is being saved."""
    save_failed: set[tuple[int, int, str]] = field(default_factory=set)
    """The attempt, step and error of each failed save."""
    pruned: set[tuple[int, int]] = field(default_factory=set)
    """The attempt and step of each deleted checkpoint."""

    # Warnings and hangs.
    risks: dict[int, list[ResumeRisk]] = field(default_factory=dict)
    """The risks to a resume that each attempt has reported."""
    bad_losses: dict[int, BadLoss] = field(default_factory=dict)
    """Each attempt's newest bad loss, such as a NaN."""
    findings: dict[int, dict[str, bool]] = field(default_factory=dict)
    """By attempt and `Finding.key`, whether the finding is over."""
    edit_text: str = ""
    """That of the latest finding about edited files."""
    suspected: Suspected | None = None
    """The suspicion of a hang that has not been cleared, if any."""
    is_watch_interrupted: bool = False
    """The machine's wait for that suspicion rests until it is reported again."""
    suspended: bool = False
    rolled: int = 0
    """The newest attempt with a *roll call*: a record of where its ranks were in their collectives when it failed."""

    duration_over: bool = False
    """Whether the machine has been told that this launch has used up its max_duration."""

    def note(self, event: Event, at: float) -> None:
        """Record an event, live or replayed."""
        match event:
            case NodeHeard():
                self.heard[event.node] = event
                self.silent.discard(event.node)
            case NodeGone():
                self.heard.pop(event.node, None)
            case NodeSilent():
                self.heard.pop(event.node, None)
                self.silent.add(event.node)
            case CoordinatorStarted():
                self.heard.clear()
                self.silent.clear()

            case RankEnded():
                self.failures[event.node, event.attempt] = event.failures
            case AttemptStarted():
                # Step 0 only means alive: the script has no steps or is still importing. Steps may follow.
                self.started = event.attempt if event.first_step else self.started
                self.origin_unknown = event.resumed_step is None
                self.alive = event.attempt
                self.running_since.clear()
            case ProgressVerified():
                self.verified = (event.attempt, event.step)
                self.verified_at = at

            case CheckpointCommitted():
                self.saved.add((event.attempt, event.step, event.tier))
            case ScriptSaved():
                self.script_saved = event.attempt, event.save.step
            case ProtectionReported():
                self.protection = event
            case SaveFailed():
                self.save_failed.add((event.attempt, event.step, event.error))
            case CheckpointsPruned():
                self.pruned |= {(event.attempt, step) for step in event.steps}

            case RiskReported():
                self.risks.setdefault(event.attempt, []).append(event.risk)
            case BadLossReported():
                self.bad_losses[event.attempt] = event.loss
            case FindingReported():
                self.findings.setdefault(event.attempt, {})[event.finding.key] = event.finding.over
                if event.finding.code == FILES_EDITED:
                    self.edit_text = event.finding.text
            case Suspected():
                self.suspected = None if event.cleared else event
                self.is_watch_interrupted = False
            case WatchInterrupted():
                self.is_watch_interrupted = True
            case RollCalled():
                self.rolled = event.attempt
            case Suspended():
                self.suspended = event.stopped

            case Waits():
                self.waits = event.why
            case DurationOver():
                self.duration_over = True
            case Command(what="resume" | "relaunched"):
                self.duration_over = False
            case _:
                pass

    def new_findings(self, attempt: int, findings: Iterable[Finding]) -> list[FindingReported]:
        """Return an event for each finding that the journal lacks. Detectors may therefore repeat theirs."""
        known = dict(self.findings.get(attempt, {}))
        events = []
        for finding in findings:
            names_other_files = finding.code == FILES_EDITED and not finding.over and finding.text != self.edit_text
            if is_new_finding(finding, known) or names_other_files:
                known[finding.key] = finding.over
                events.append(FindingReported(attempt, finding))
        return events

    def may_scan_rows(self, nodes: int, now: float) -> bool:
        """Return whether the rate limit allows scanning the rows of this many nodes."""
        return nodes < LARGE_ATTEMPT_NODES or now - self.looked_at >= SCAN_S_PER_NODE * nodes

    def is_first_or_last_end(self, node: str, assignment: Assignment) -> bool:
        """Note that the attempt is over on a node, and return whether that node is the first or the last.

        Those two reports get a scan regardless of the rate limit, so that the attempt's final step is journaled.
        """
        ended = self.ended.setdefault(assignment.attempt, set())
        ended.add(node)
        return len(ended) == 1 or len(ended) >= len(assignment.nodes)

    def forget_before(self, attempt: int) -> None:
        """Drop details from before the previous attempt; agents no longer report them."""
        previous = attempt - 1
        # The attempt comes second in the keys of `failures`, and first in the other tuples.
        self.failures = {key: failures for key, failures in self.failures.items() if key[1] >= previous}
        self.risks = {number: risks for number, risks in self.risks.items() if number >= previous}
        self.bad_losses = {number: loss for number, loss in self.bad_losses.items() if number >= previous}
        self.findings = {number: keys for number, keys in self.findings.items() if number >= previous}
        self.ended = {number: nodes for number, nodes in self.ended.items() if number >= attempt}
        self.saved = {key for key in self.saved if key[0] >= previous}
        self.save_failed = {key for key in self.save_failed if key[0] >= previous}
        self.pruned = {key for key in self.pruned if key[0] >= previous}
