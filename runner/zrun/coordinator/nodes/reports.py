"""Derives job events from node reports, in a fixed order and without I/O.

An agent repeats its whole state in every report, but the job's machine must hear of each fact only once.
`derive_events` therefore compares a report with an `EventSummary` of what the machine has seen. The summary is rebuilt
from the journal, so no event is repeated after a coordinator restart either.

The order is: saves and warnings, the attempt's start and progress, and then failures. `NodeHeard`, which carries the
node's own state, comes first while the node starts or runs. Otherwise it comes last, so that the machine has all the
evidence when it learns that the ranks have ended.

A *row* is one rank's heartbeat in a report, and a *scan* reads the rows of all nodes. A *roll call* compares the
collectives that the ranks have reached, which may explain a failure.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from zrun.coordinator.nodes.roll_call import call_roll
from zrun.coordinator.nodes.table import NodeEntry, NodeTable
from zrun.core.diagnosis.error_codes import LINGERING_MARKER, UNKILLABLE_MARKER
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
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
)
from zrun.wire.findings import Finding, is_new_finding
from zrun.wire.metrics import BadLoss, is_news, with_course
from zrun.wire.report import MAX_FILES, Doing, JobReport
from zrun.wire.risks import ResumeRisk, should_add

VERIFY_EVERY_S: Final = 10.0
"""Progress is journaled at most this often while an attempt runs."""
ALIVE_S: Final = 5.0
"""A script without steps counts as started after running this long."""
LARGE_ATTEMPT_NODES: Final = 16
SCAN_S_PER_NODE: Final = 0.002
"""Minimum interval, per node, between full row scans of a large attempt; every report could otherwise cause one."""
IDLE: Final = JobReport(doing=Doing.IDLE, attempt=0, seen=0)
_STATE_FIRST: Final = frozenset({Doing.SETUP, Doing.STARTING, Doing.RUNNING})
"""In these states NodeHeard precedes the other events. In all others the evidence must come first."""
_OVER: Final = frozenset({Doing.FAILED, Doing.FINISHED, Doing.IDLE})


@dataclass(slots=True)
class EventSummary:
    """A summary of the events that one job's machine has received. Journaled fields change only through `note`."""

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
    """By attempt, the machine time since which all its nodes have run. ALIVE_S counts from there; not journaled."""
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
    suspected: Suspected | None = None
    """The suspicion of a hang that has not been cleared, if any."""
    suspended: bool = False
    rolled: int = 0
    """The newest attempt in which a roll call explained a rank's failure."""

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
            case Suspected():
                self.suspected = None if event.cleared else event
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
            if is_new_finding(finding, known):
                known[finding.key] = finding.over
                events.append(FindingReported(attempt, finding))
        return events

    def may_scan_rows(self, nodes: int, now: float) -> bool:
        """Return whether the rate limit allows scanning the rows of this many nodes."""
        return nodes < LARGE_ATTEMPT_NODES or now - self.looked_at >= SCAN_S_PER_NODE * nodes

    def is_first_or_last_end(self, node: str, assignment: "Assignment") -> bool:
        """Note that the attempt is over on a node, and return whether that node is the first or the last.

        Those two reports get a scan regardless of the rate limit, so that the attempt's final step is journaled.
        """
        ended = self.ended.setdefault(assignment.attempt, set())
        ended.add(node)
        return len(ended) == 1 or len(ended) >= len(assignment.nodes)

    def forget_before(self, attempt: int) -> None:
        """Drop details from before the previous attempt; agents no longer report them."""
        self.failures = {key: failures for key, failures in self.failures.items() if key[1] >= attempt - 1}
        self.risks = {number: risks for number, risks in self.risks.items() if number >= attempt - 1}
        self.bad_losses = {number: loss for number, loss in self.bad_losses.items() if number >= attempt - 1}
        self.findings = {number: keys for number, keys in self.findings.items() if number >= attempt - 1}
        self.ended = {number: nodes for number, nodes in self.ended.items() if number >= attempt}
        self.saved = {key for key in self.saved if key[0] >= attempt - 1}
        self.save_failed = {key for key in self.save_failed if key[0] >= attempt - 1}
        self.pruned = {key for key in self.pruned if key[0] >= attempt - 1}


@dataclass(frozen=True, slots=True)
class Assignment:
    """The newest attempt and its nodes. `devices` are the job's GPUs on the reporting node."""

    attempt: int
    nodes: tuple[str, ...]
    devices: tuple[int, ...] | None = None


def derive_events(
    job: str, summary: EventSummary, node_entry: NodeEntry, table: NodeTable, assignment: Assignment, now: float
) -> list[Event]:
    """Return the new events in this node's latest report, in the order that the job machine requires."""
    report = node_entry.job(job) or IDLE
    events: list[Event] = []
    # The attempt is 0 if the node has none of this job.
    if report.attempt:
        events += _saves(summary, report)
        # A risk may say that zrun has stopped saving. That supersedes the reported protection, so it must come later.
        events += _protection(summary, report)
        events += _risks(summary, report)
        events += _bad_losses(summary, report)
        events += summary.new_findings(report.attempt, report.findings)

    # Finding the job's progress reads the rows of all its nodes, so it is rate-limited.
    if report.attempt == assignment.attempt:
        is_urgent = report.doing in _OVER and summary.is_first_or_last_end(node_entry.node, assignment)
        if is_urgent or summary.may_scan_rows(len(assignment.nodes), now):
            summary.looked_at = now
            done = _done_by_all(job, summary, node_entry, table, assignment)
            if done is not None:
                events += _progress(job, summary, report, done=done, table=table, assignment=assignment, now=now)

    if report.failures and summary.failures.get((node_entry.node, report.attempt)) != report.failures:
        events.append(
            RankEnded(node_entry.node, report.attempt, report.failures, _first_failure_age(node_entry, report))
        )
    # A failure in the current attempt leads to a roll call, until one has explained it.
    is_explained = summary.rolled == assignment.attempt
    if report.failures and report.attempt == assignment.attempt and not is_explained:
        events += call_roll(job, table, assignment.attempt, assignment.nodes, report)

    heard = _node_heard_event(job, node_entry, report, assignment.devices)
    if _has_changed(summary.heard.get(node_entry.node), heard):
        events.insert(0 if report.doing in _STATE_FIRST else len(events), heard)
    return events


def _done_by_all(
    job: str, summary: EventSummary, node_entry: NodeEntry, table: NodeTable, assignment: Assignment
) -> int | None:
    """Return the newest step completed by all ranks, or None if this node's report cannot have advanced it."""
    node_step = node_entry.completed_of(job, assignment.attempt)
    if node_step is None:
        return None
    # The job is no further than this node, so if the node's step is journaled already, no scan can find news.
    if summary.started == assignment.attempt and (assignment.attempt, node_step) <= summary.verified:
        return None
    return table.completed(job, assignment.attempt, assignment.nodes)


def _node_heard_event(job: str, node_entry: NodeEntry, report: JobReport, devices: tuple[int, ...] | None) -> NodeHeard:
    """Describe the node's state for the job's machine. Texts and lists are cut short, as the event is journaled."""
    ranks, step = node_entry.done_of(job, report.attempt) if report.attempt else (0, 0)
    return NodeHeard(
        node=node_entry.node,
        boot=node_entry.boot,
        doing=report.doing,
        attempt=report.attempt,
        seen=report.seen,
        settled=report.settled,
        collected=report.collected,
        stopped_at=report.stopped_at,
        saved_at=report.saved_at,
        term_seen=report.term_seen,
        leaving_in_s=node_entry.report.leaving_in_s if node_entry.report else None,
        leaving_why=node_entry.report.leaving_why[:300] if node_entry.report else "",
        step=step,
        ranks=ranks,
        warned=tuple(text[:300] for text in report.warnings if LINGERING_MARKER in text)[:8],
        stuck=tuple(text[:300] for text in report.left_behind if UNKILLABLE_MARKER in text)[:8],
        swept=tuple(text[:300] for text in report.swept),
        address=node_entry.report.address if node_entry.report else "",
        peer_port=node_entry.report.peer_port if node_entry.report else 0,
        host=node_entry.report.host if node_entry.report else "",
        master_port=report.master_port,
        devices=devices,
        labels=node_entry.report.labels if node_entry.report else {},
        networks=node_entry.report.networks if node_entry.report else {},
        common=report.common,
        hardware_problem=node_entry.vitals.hardware_problem[:300],
        near_memory_limit=node_entry.vitals.near_memory_limit,
        unwatched=report.unwatched,
        appended=tuple(path[:1000] for path in report.appended[:MAX_FILES]),
        snapshot=report.snapshot,
        persisted=report.persisted,
        disposable=tuple(report.disposable[:MAX_FILES]),
        restored=(report.resumed_step, report.resumed_tier) if report.resumed_step else None,
    )


def _has_changed(old: NodeHeard | None, new: NodeHeard) -> bool:
    """Return whether the report changed in more than its steps and its countdown to leaving."""
    if old is None or (old.leaving_in_s is None) != (new.leaving_in_s is None):
        return True
    ignored = ("step", "ranks", "warned", "leaving_in_s", "leaving_why", "restored")
    return replace(new, **{name: getattr(old, name) for name in ignored}) != old


# --- saves and warnings


def _saves(summary: EventSummary, report: JobReport) -> list[Event]:
    events: list[Event] = [
        CheckpointCommitted(
            attempt=report.attempt,
            step=checkpoint.step,
            batch=checkpoint.batch,
            path=checkpoint.path,
            bytes=checkpoint.bytes,
            seconds=checkpoint.seconds,
            tier=checkpoint.tier,
            blocked_s=checkpoint.blocked_s,
        )
        for checkpoint in report.checkpoints
        if (report.attempt, checkpoint.step, checkpoint.tier) not in summary.saved
    ]

    if (save := report.script_save) is not None and (report.attempt, save.step) > summary.script_saved:
        events.append(ScriptSaved(report.attempt, save))

    disk_full_by_failure = {  # deduplicated: every rank reports the failure
        (_as_int(failure.get("step")), str(failure.get("error", ""))): bool(failure.get("disk_full"))
        for failure in report.save_failures
    }
    events += [
        SaveFailed(report.attempt, step, error, full)
        for (step, error), full in disk_full_by_failure.items()
        if (report.attempt, step, error) not in summary.save_failed
    ]

    pruned = [step for step in report.pruned if (report.attempt, step) not in summary.pruned]
    if pruned:
        events.append(CheckpointsPruned(report.attempt, pruned))
    return events


def _protection(summary: EventSummary, report: JobReport) -> list[Event]:
    known = summary.protection
    if report.protection is None or (known is not None and known.attempt > report.attempt):
        return []
    event = ProtectionReported(report.attempt, report.protection)
    return [] if event == known else [event]


def _risks(summary: EventSummary, report: JobReport) -> list[Event]:
    known = list(summary.risks.get(report.attempt, ()))
    events: list[Event] = []
    for risk in report.resume_risks:
        if should_add(risk, known):
            known.append(risk)
            events.append(RiskReported(report.attempt, risk))
    return events


def _bad_losses(summary: EventSummary, report: JobReport) -> list[Event]:
    """Return an event for each new bad loss, such as a NaN, and one if the loss's course since then has changed."""
    known = summary.bad_losses.get(report.attempt)
    events: list[Event] = []
    for loss in report.bad_losses:
        if is_news(loss, known):
            known = loss
            events.append(BadLossReported(report.attempt, loss))

    if known is not None and report.bad_losses:
        updated_loss = with_course(known, report.bad_losses[-1].course)
        if updated_loss != known:
            events.append(BadLossReported(report.attempt, updated_loss))
    return events


# --- start and progress


def _progress(
    job: str, summary: EventSummary, report: JobReport, done: int, table: NodeTable, assignment: Assignment, now: float
) -> list[Event]:
    """Return start and progress events. `done` is the newest step completed by all ranks."""
    events: list[Event] = []
    # A start that was journaled without a resumed step is journaled again if the script loads its state later on.
    if summary.started != assignment.attempt or (summary.origin_unknown and _resumed_late(report, done)):
        rows = table.rows(job, assignment.attempt, assignment.nodes) or {}
        started = _started(job, summary, [row for of_node in rows.values() for row in of_node], table, assignment, now)
        if started:
            events.append(started)

    if done and summary.verified < (assignment.attempt, done):
        is_first = summary.verified[0] != assignment.attempt
        if is_first or report.doing in _OVER or now - summary.verified_at >= VERIFY_EVERY_S:
            events.append(ProgressVerified(assignment.attempt, done))
    return events


def _resumed_late(report: JobReport, done: int) -> bool:
    """Whether a plain loop has loaded its checkpoint after some steps, and has completed the next step since."""
    # A resumed step without a tier, such as memory or disk, means that the script has done the loading itself.
    return bool(report.resumed_step) and not report.resumed_tier and done > (report.resumed_step or 0)


def _started(
    job: str, summary: EventSummary, ranks: Sequence[RankRow], table: NodeTable, assignment: Assignment, now: float
) -> AttemptStarted | None:
    """Return the event of the attempt's start, or None if it is too early for that.

    Normally an attempt has started once every rank has completed a step, which sets STEPPING in its row. The event's
    `first_step` is then 1, or 41 after a resume from step 40.

    A script that shows no steps has started once it has run for ALIVE_S. Unless it has resumed, its `first_step` is 0,
    and a second event follows if steps do come.
    """
    reports = [report for node in assignment.nodes if (report := table.nodes[node].job(job))]
    resume_report = next((report for report in reports if report.resumed_step is not None), None)
    all_stepping = all(RowFlag.STEPPING in row.flags for row in ranks)
    if (
        resume_report is not None
        and resume_report.resumed_step
        and all(report.doing is Doing.FINISHED for report in reports)
    ):
        all_stepping = True  # it has resumed a training that was already over, so no step will come

    if all_stepping:
        # STOPS_AT_STEP marks a training that zrun can save and stop. It always reports where it has resumed.
        if resume_report is None and any(RowFlag.STOPS_AT_STEP in row.flags for row in ranks):
            return None  # the rows are newer than the rest of a report, so the next one has the resumed step
    else:
        is_journaled = summary.alive == assignment.attempt
        if is_journaled or not _has_run_without_steps(summary, ranks, reports, assignment.attempt, now):
            return None
        _, since_restore_s = _start_timings(job, table, assignment, now)
        if since_restore_s is not None and since_restore_s < ALIVE_S:
            return None  # it has just restored a state, so wait for the step that will bring the resume's checks

    restore_s, first_step_s = _start_timings(job, table, assignment, now) if all_stepping else (None, None)
    checks = [report.resume_verified for report in reports if report.resume_verified is not None]
    return AttemptStarted(
        restore_s=restore_s,
        first_step_s=first_step_s,
        attempt=assignment.attempt,
        first_step=(resume_report.resumed_step or 0) + 1 if resume_report else int(all_stepping),
        resumed_step=resume_report.resumed_step if resume_report else None,
        resumed_from=resume_report.resumed_from if resume_report else None,
        resumed_tier=resume_report.resumed_tier if resume_report else "",
        skipped=resume_report.skipped if resume_report else [],
        verified=all(checks) if checks else None,
        agreed=sorted({part for report in reports for part in report.resume_agreed}),
    )


def _has_run_without_steps(
    summary: EventSummary, ranks: Sequence[RankRow], reports: Sequence[JobReport], attempt: int, now: float
) -> bool:
    """Return whether all nodes have run for ALIVE_S with no sign of steps. Starts or resets the timer for that."""
    expects_steps = any((RowFlag.STOPS_AT_STEP | RowFlag.STEPPING) & row.flags for row in ranks)
    has_booted = all(row.phase is not Phase.BOOT for row in ranks)
    is_alive = has_booted and all(report.doing is Doing.RUNNING for report in reports)
    if expects_steps or not is_alive:
        summary.running_since.pop(attempt, None)
        return False
    return now - summary.running_since.setdefault(attempt, now) >= ALIVE_S


def _start_timings(job: str, table: NodeTable, assignment: Assignment, now: float) -> tuple[float | None, float | None]:
    """Return the longest restore and the time since the last one ended, each only if every node has reported it."""
    restores = []
    ages = []
    for node_entry in (table.nodes[node] for node in assignment.nodes):
        if node_entry.report is None or (report := node_entry.job(job)) is None or report.restored_at is None:
            return None, None
        # Add the time from the restore to the report, on the node's clock, and the report's age, on ours.
        ages.append(node_entry.report.at - report.restored_at + now - node_entry.came)
        if report.restore_s is not None:
            restores.append(report.restore_s)

    since_restore_s = min(ages) if all(0 <= age < math.inf for age in ages) else None
    has_all_restores = len(restores) == len(ages) and all(0 <= seconds < math.inf for seconds in restores)
    return max(restores) if has_all_restores else None, since_restore_s


def _first_failure_age(node_entry: NodeEntry, report: JobReport) -> float | None:
    """Return the age of the first failure on the node's own clock. A timestamp of 0 means unknown."""
    times = [at for failure in report.failures if isinstance(at := failure.get("at"), int | float) and at > 0]
    return max(0.0, node_entry.report.at - min(times)) if times and node_entry.report else None


def _as_int(value: object) -> int:
    return value if isinstance(value, int) else 0
