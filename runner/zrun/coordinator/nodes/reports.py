"""Derives job events from node reports, in a fixed order and without I/O.

An agent repeats its whole state in every report, but the job's machine must hear of each fact only once.
`derive_events` therefore compares a report with an `EventSummary` of what the machine has seen.

`node_entry.report` is the agent's whole message, while a variable named `report` is only its part about one job.
"""

from typing import Final

from msgspec.structs import replace

from zrun.coordinator.nodes.attempt_progress import derive_progress
from zrun.coordinator.nodes.event_summary import Assignment, EventSummary
from zrun.coordinator.nodes.roll_call import call_roll
from zrun.coordinator.nodes.table import NodeEntry, NodeTable
from zrun.core.diagnosis.error_codes import LINGERING_MARKER, UNKILLABLE_MARKER
from zrun.decisions.events import (
    BadLossReported,
    CheckpointCommitted,
    CheckpointsPruned,
    Event,
    NodeHeard,
    ProtectionReported,
    RankEnded,
    RiskReported,
    SaveFailed,
    ScriptSaved,
)
from zrun.wire.metrics import is_worth_reporting, with_course
from zrun.wire.report import MAX_FILES, Doing, JobReport
from zrun.wire.risks import should_add

IDLE: Final = JobReport(doing=Doing.IDLE, attempt=0, seen=0)
_STARTING_OR_RUNNING: Final = frozenset({Doing.SETUP, Doing.STARTING, Doing.RUNNING})


def derive_events(
    job: str, summary: EventSummary, node_entry: NodeEntry, table: NodeTable, assignment: Assignment, now: float
) -> list[Event]:
    """Return the new events in this node's latest report, in the order that the job machine requires.

    `node_entry` is the node's entry in the `table` of all nodes. `assignment` is the job's newest attempt.
    """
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

    if report.attempt == assignment.attempt:
        events += derive_progress(job, summary, node_entry, report=report, table=table, assignment=assignment, now=now)

    if report.failures and summary.failures.get((node_entry.node, report.attempt)) != report.failures:
        events.append(
            RankEnded(node_entry.node, report.attempt, report.failures, _first_failure_age(node_entry, report))
        )
    # A roll call compares the collectives that the ranks have reached. It is repeated until it explains the failure.
    is_explained = summary.rolled == assignment.attempt
    if report.failures and report.attempt == assignment.attempt and not is_explained:
        events += call_roll(job, table, assignment.attempt, assignment.nodes, report)

    # The node's own state comes first while it starts or runs. Otherwise it comes last, so that the machine has all the
    # evidence when it learns that the ranks have ended.
    heard = _node_heard_event(job, node_entry, report, assignment.devices)
    if _has_changed(summary.heard.get(node_entry.node), heard):
        events.insert(0 if report.doing in _STARTING_OR_RUNNING else len(events), heard)
    return events


def _first_failure_age(node_entry: NodeEntry, report: JobReport) -> float | None:
    """Return the age of the first failure on the node's own clock. A timestamp of 0 means unknown."""
    times = [at for failure in report.failures if isinstance(at := failure.get("at"), int | float) and at > 0]
    return max(0.0, node_entry.report.at - min(times)) if times and node_entry.report else None


def _node_heard_event(job: str, node_entry: NodeEntry, report: JobReport, devices: tuple[int, ...] | None) -> NodeHeard:
    """Describe the node's state for the job's machine. Texts and lists are cut short, as the event is journaled."""
    ranks, step = node_entry.rank_count_and_step(job, report.attempt) if report.attempt else (0, 0)
    return NodeHeard(
        node=node_entry.node,
        boot=node_entry.boot,
        doing=report.doing,
        attempt=report.attempt,
        seen=report.seen,
        settled=report.settled,
        collected=report.collected,
        stopped_at=report.stopped_at,
        finished_unasked=report.finished_unasked,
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
        hardware_problem=(report if report.hidden_gpus else node_entry.vitals).hardware_problem[:300],
        near_memory_limit=node_entry.vitals.near_memory_limit,
        unwatched=report.unwatched,
        blocks=report.blocks,
        cleanup_cut=report.cleanup_cut[:300],
        appended=tuple(path[:1000] for path in report.appended[:MAX_FILES]),
        snapshot=report.snapshot,
        persisted=report.persisted,
        disposable=tuple(report.disposable[:MAX_FILES]),
        restored=(report.resumed_step, report.resumed_tier) if report.resumed_step else None,
        hands_over=node_entry.report is not None and node_entry.report.leaving_in_s is not None,
    )


def _has_changed(old: NodeHeard | None, new: NodeHeard) -> bool:
    """Return whether the node's state needs a new event.

    Steps and the countdown to a shutdown change with every report, and would flood the journal. So only the start or
    end of a countdown counts, and the `ignored` fields are journaled only along with another change.
    """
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


def _as_int(value: object) -> int:
    return value if isinstance(value, int) else 0


def _protection(summary: EventSummary, report: JobReport) -> list[Event]:
    """Return an event if there is news on who saves the loop. A late report about an older attempt is no news."""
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
    """Return an event for each new bad loss, such as a NaN, and one for news on whether it has lasted (`course`)."""
    known = summary.bad_losses.get(report.attempt)
    events: list[Event] = []
    for loss in report.bad_losses:
        if is_worth_reporting(loss, known):
            known = loss
            events.append(BadLossReported(report.attempt, loss))

    if known is not None and report.bad_losses:
        updated_loss = with_course(known, report.bad_losses[-1].course)
        if updated_loss != known:
            events.append(BadLossReported(report.attempt, updated_loss))
    return events
