"""Journals the hang detector's suspicions: adds the script's lines to them, omits repeats, and withdraws them.

`job.event_summary` says what the journal has already.
"""

from collections.abc import Mapping, Sequence
from typing import TypeVar

from msgspec import structs

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.decisions.events import RankPath, Suspected, Suspended
from zrun.decisions.hang.paths import add_source_lines, add_update_counts
from zrun.decisions.hang.stall import has_new_facts
from zrun.wire.report import JobReport

_Value = TypeVar("_Value")


def with_context(job: JobRecord, event: Suspected, reports: Sequence[JobReport], paths: list[RankPath]) -> Suspected:
    """Add the newest snapshot, which the patience depends on, and the source lines once the stacks were taken.

    `event.ranks` are the suspects. In a deadlock or mismatch, `event.sides` has one rank of each party. `paths`
    describes the different ways that the ranks have taken through the script, for the kinds of hang that have them.
    """
    incident = job.state.open_incident
    # Only the nodes that have already collected the stacks for this incident have current source lines.
    current_reports = [
        report for report in reports if incident and incident.suspicion and report.collected == incident.number
    ]
    lines = {rank: line for report in current_reports for rank, line in report.source_lines.items()}
    loader_lines = {rank: line for report in current_reports for rank, line in report.loader_lines.items()}
    calls = {rank: call for report in current_reports for rank, call in report.source_calls.items()}
    updates = {rank: count for report in current_reports for rank, count in report.updates.items()}

    connects = event.is_unconnected or (event.stall is not None and event.stall.awaits_group)
    arguments = {rank: text for report in reports for rank, text in report.group_arguments.items() if connects}

    first_suspect = str(event.ranks[0])
    return structs.replace(
        event,
        # The host of a stalled GPU has run ahead, so its line says nothing about the stall.
        where=None if event.on_device else lines.get(first_suspect),
        side_lines={rank: lines[str(rank)] for rank in event.sides if str(rank) in lines},
        loader_line=loader_lines.get(first_suspect),
        calls={rank: calls[str(rank)] for rank in (event.ranks[0], *event.sides) if str(rank) in calls},
        paths=add_update_counts(add_source_lines(paths, by_rank(lines), by_rank(calls)), by_rank(updates)),
        group_arguments=by_rank(arguments),
        snapshot_step=min((report.memory.step if report.memory else 0 for report in reports), default=0),
    )


def is_new(job: JobRecord, event: Suspected | Suspended) -> bool:
    """Return whether the journal lacks this event. A restarted coordinator's detector repeats earlier events."""
    if isinstance(event, Suspended):
        return event.stopped != job.event_summary.suspended
    journaled = job.event_summary.suspected
    if event.cleared:  # a withdrawal is new only while there is a suspicion to withdraw
        return journaled is not None
    if journaled is None or job.event_summary.is_watch_interrupted:
        return True

    # The texts and durations change with time, so only the substance is compared.
    if {(path.where, path.updates) for path in journaled.paths} != {(path.where, path.updates) for path in event.paths}:
        return True
    if has_new_facts(journaled.stall, event.stall):
        return True
    fields = ("attempt", "ranks", "kind", "provable", "busy", "where", "timed_out", "on_device", "on_purpose")
    details = ("own_code", "side_lines", "held_by_tracer", "may_skip_save", "group_arguments")
    return any(getattr(journaled, name) != getattr(event, name) for name in (*fields, *details))


def clear_suspicion(cluster: Cluster, job: JobRecord, because: str) -> None:
    """Withdraw the current attempt's suspicion, if it has one, by journaling it again as `cleared`."""
    suspicion = job.event_summary.suspected
    if suspicion is not None and suspicion.attempt == job.watchdog_state.attempt:
        cluster.emit(
            job.id,
            Suspected(
                suspicion.attempt,
                suspicion.ranks,
                suspicion.kind,
                provable=False,
                roll_call="progress resumed",
                because=[because],
                cleared=True,
                blind_s=suspicion.blind_s,
            ),
        )


def by_rank(values: Mapping[str, _Value]) -> dict[int, _Value]:
    """Convert the keys to numbers, because a report has its ranks as text."""
    return {int(rank): value for rank, value in values.items() if rank.isdecimal()}
