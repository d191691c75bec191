"""Builds the dashboard's views of a job: `live_view`, which changes all the time, and `history_view`.

They hold the same information as the status object, but stay cheap at 10,000 ranks: ranks are encoded as bytes
(rank_grid.py), and details that grow with the world size are fetched on demand.

A *row* is one rank's packed heartbeat. A *mirror* is the copy of a node's snapshot on its neighbour.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, cast

from zrun.core.diagnosis.failure import FailureKind
from zrun.core.diagnosis.risk_consequences import consequence_of
from zrun.decisions.hang.wait_cause import Standings
from zrun.decisions.job.end import STOP
from zrun.decisions.job.hung_restart import SKIP_SAVE
from zrun.decisions.job.membership.nodes import members
from zrun.decisions.job.recovery.faults import PATIENCE
from zrun.decisions.job.recovery.script_saves import script_checkpoint
from zrun.decisions.job.state import Incident, Job
from zrun.decisions.transitions import LEAVING
from zrun.decisions.views.attempt_time import NO_PAUSES, Pauses
from zrun.decisions.views.cache import attempt_summary
from zrun.decisions.views.checkpoints import checkpoints_view, common_snapshot_step
from zrun.decisions.views.findings import findings_view
from zrun.decisions.views.goodput import goodput, time_by_cause
from zrun.decisions.views.incidents import WallClock, hung_ranks, incident_summary, truncate_strings
from zrun.decisions.views.losses import bad_losses_view
from zrun.decisions.views.next_step import next_step
from zrun.decisions.views.nodes import rank_view
from zrun.decisions.views.rank_exits import rank_exits_view
from zrun.decisions.views.rank_grid import ranks_view
from zrun.decisions.views.ranks import NodeRows, pace, select_rows
from zrun.decisions.views.resuming import resume_point_view
from zrun.decisions.views.save_time import SaveSeconds
from zrun.decisions.views.schema import ExitGroup, ExitStatus, JobHistory, LiveStatus, PlacedRank, TruncatedIncident
from zrun.decisions.views.standstill import ADVANCING, Standstill
from zrun.decisions.views.status import overdue_view, reached_step, restarts_view, risks_view, wall_times
from zrun.wire.order import End

_MOST_ATTEMPTS: Final = 200
_MOST_INCIDENTS: Final = 200
_MOST_RANKS: Final = 64
"""Ranks listed per incident. The incident's own route returns all."""
_MOST_TEXTS: Final = 20
_FEW_RANKS: Final = 16
"""Jobs up to this size get full rank rows in every update."""


@dataclass(frozen=True, slots=True)
class LiveReports:
    """The combined latest reports of a job's nodes."""

    node_rows: Sequence[NodeRows] = ()
    """In the order of their ranks."""
    total_steps: int = 0
    metrics: Mapping[str, Any] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    left_behind: Sequence[str] = ()
    """Descriptions of processes or files that the nodes could not remove."""
    node_snapshots: Sequence[tuple[int, int] | None] = ()
    """(step, bytes) of the snapshot on each node of the newest attempt, or None for a node without one."""
    save_seconds: SaveSeconds = field(default_factory=dict)
    """The seconds for which saves have blocked training, by attempt."""
    collective_positions_of: Callable[[str], Standings] = lambda _: {}
    """Given a node's name, returns which collectives its stalled ranks have reached."""
    standstill: Standstill = ADVANCING
    """Since when the job has made no progress."""
    missing_mirrors: Sequence[str] = ()
    """Each node's reason for having no usable mirror; an empty text if all is well."""
    mirrored_step: int = 0
    """The newest step of which every node holds its mirror, or 0."""


def live_view(job: Job, now: float, reports: LiveReports) -> LiveStatus:
    """Return the job's live status at machine time `now`."""
    job_pace = pace(reports.node_rows)
    hung = hung_ranks(job)
    world_size = 0
    if job.latest_attempt is not None and not job.has_ended:
        world_size = job.latest_attempt.world_size or 0
    ranks = ranks_view(reports.node_rows, hung, world_size, over=job.has_ended, blamed=_root_cause_ranks(job))

    return {
        "job": job.job,
        "state": job.state.value,
        "reason": truncate_strings(job.reason),
        "attempt": job.attempt,
        # The last rows of a job that has ended may be in a step that failed. Its verdict has the journaled step.
        "step": reached_step(job, 0 if job.has_ended else job_pace.step),
        "total_steps": reports.total_steps or None,
        "step_s": round(job_pace.step_s, 6) or None,
        "goodput": goodput(job, now, Pauses(reports.standstill, reports.save_seconds)),
        "spent": time_by_cause(job, now, Pauses(reports.standstill, reports.save_seconds)),
        **overdue_view(job, now, reports.standstill),
        "no_contact": None,  # the coordinator fills it in
        "metrics": {name: _json_safe(value) for name, value in reports.metrics.items()},
        "warnings": list(reports.warnings[:_MOST_TEXTS]),
        "left_behind": list(reports.left_behind[:_MOST_TEXTS]),
        "memory_copy": next(
            (
                checkpoint
                for checkpoint in checkpoints_view(job, reports.node_snapshots)
                if checkpoint["tier"] == "memory"
            ),
            None,
        ),
        "resume_point": resume_point_view(
            job, common_snapshot_step(reports.node_snapshots), reports.missing_mirrors, reports.mirrored_step
        ),
        "exit_within_s": _time_to_exit(job, now),
        "ranks": ranks,
        "rows": rank_rows(job, reports, 0, _FEW_RANKS) if ranks["count"] <= _FEW_RANKS else [],
        "now_s": round(now, 3),
        "ended_at_s": None if job.ended_at is None else round(job.ended_at, 3),
    }


def _time_to_exit(job: Job, now: float) -> float | None:
    request = job.pending_stop
    # After Ctrl-C, the grace period goes on for as long as the script saves.
    if job.stage not in LEAVING or request is None or request.how is End.KILL or request.signal == "INT":
        return None
    has_reached_save = any(node.stopped_at is not None for node in members(job))
    timers = (STOP,) if has_reached_save else (STOP, SKIP_SAVE, PATIENCE)
    deadlines = [job.timers[name] for name in timers if name in job.timers]
    return round(max(0.0, min(deadlines) - now), 1) if deadlines else None


def history_view(job: Job, *, submitted_unix: float | None = None, pauses: Pauses = NO_PAUSES) -> JobHistory:
    """Return the job's history, oldest first. It changes only with the job's state."""
    wall_clock = wall_times(job, submitted_unix)
    return {
        "job": job.job,
        "name": job.spec.name if job.spec is not None else "",
        "submitted": wall_clock(job.submitted_at),
        "submitted_at_s": round(job.submitted_at, 3),
        "restarts": restarts_view(job),
        "attempts": [attempt_summary(job, attempt, None, wall_clock) for attempt in job.attempts[-_MOST_ATTEMPTS:]],
        "attempts_total": len(job.attempts),
        "incidents": [
            _truncate_incident(job, incident, wall_clock, pauses) for incident in job.incidents[-_MOST_INCIDENTS:]
        ],
        "incidents_total": len(job.incidents),
        "checkpoints": checkpoints_view(job, ()),
        "script_checkpoint": script_checkpoint(job),
        "save_failures": truncate_strings(job.save_failures[-5:]),
        "quarantined": list(job.quarantined),
        "resume_risks": [
            {**risk, "what": f"{consequence_of(risk['code'])}: {risk['what']}"} for risk in risks_view(job)
        ],
        "bad_losses": bad_losses_view(job),
        "findings": findings_view(job),
        "run_dir": job.run_dir,
        "hint": next_step(job),
    }


class _ExitKey(NamedTuple):
    """What the ranks of one ExitGroup have in common."""

    is_secondary: bool
    exit_code: int | None
    signal: str | None
    reason: str


def group_rank_exits(job: Job, number: int) -> list[ExitGroup]:
    """Group an attempt's identical rank exits, root cause first. Raises IndexError for an unknown attempt."""
    if (attempt := job.find_attempt(number)) is None:
        raise IndexError(number)
    ending_incident = next(
        (incident for incident in reversed(job.incidents) if incident.attempt == number and not incident.suspicion),
        None,
    )

    # An ExitGroup has the fields of ExitStatus, which it takes from its first rank, and the list of its ranks.
    status_keys = ExitStatus.__annotations__
    groups: dict[_ExitKey, ExitGroup] = {}
    for rank_exit in rank_exits_view(attempt, ending_incident):
        key = _ExitKey(not rank_exit["cause"], rank_exit["exit_code"], rank_exit["signal"], rank_exit["reason"])
        exit_status = {name: value for name, value in rank_exit.items() if name in status_keys}
        group = groups.setdefault(key, cast("ExitGroup", {**exit_status, "ranks": []}))
        group["ranks"].append(rank_exit["rank"])

    ordered_keys = sorted(groups, key=lambda key: (key.is_secondary, groups[key]["ranks"][0]))
    return [groups[key] for key in ordered_keys]


def rank_rows(job: Job, reports: LiveReports, first: int, count: int) -> list[PlacedRank]:
    """Return `count` ranks starting at `first`. Secondary failures are shown as absent, not failed."""
    blamed = _root_cause_ranks(job)
    hung = hung_ranks(job)
    views = []
    for node_rows, row in select_rows(reports.node_rows, first, count):
        positions = reports.collective_positions_of(node_rows.node).get(row.rank, ())
        # The "" stands for the name of a custom phase, which the packed rows do not carry.
        rank = rank_view(
            row, node_rows.report_age_s, "", positions, hung, reports.standstill.limit_s, over=job.has_ended
        )
        view: PlacedRank = {"node": node_rows.node, **rank}
        if blamed is not None and view["state"] == "failed" and row.rank not in blamed:
            view["state"] = "absent"
        views.append(view)
    return views


def _root_cause_ranks(job: Job) -> list[int] | None:
    """Return the ranks that caused the latest attempt's failure, or None if that is unknown."""
    exits = [end for on_node in job.latest_attempt.ends.values() for end in on_node] if job.latest_attempt else []
    if blamed := _ranks_in_verdict(job):
        # A rank that has exited early with code 0 may be the cause, but is not shown as failed.
        exited_early = {end.rank for end in exits if end.kind is FailureKind.EARLY}
        return [rank for rank in blamed if rank not in exited_early]

    if not exits:
        return None
    # No verdict names a rank, so take all that have ended without zrun ending them.
    return [end.rank for end in exits if end.kind is not FailureKind.ENDED_BY_US]


def _ranks_in_verdict(job: Job) -> Sequence[int]:
    """Return the ranks that share the root cause, according to the latest attempt's newest verdict."""
    for incident in reversed(job.incidents):
        if incident.attempt == job.attempt and incident.verdict is not None:
            return incident.verdict.alike
    return ()


def _json_safe(value: Any) -> Any:
    """Convert NaN and infinity to strings, since JSON cannot represent them."""
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value


def _truncate_incident(job: Job, incident: Incident, wall_clock: WallClock, pauses: Pauses) -> TruncatedIncident:
    summary = incident_summary(job, incident, wall_clock, pauses)
    return {
        **summary,
        "ranks": summary["ranks"][:_MOST_RANKS],
        "followed": summary["followed"][:_MOST_RANKS],
        "nodes": summary["nodes"][:_MOST_RANKS],
        "paths": [{**path, "ranks": path["ranks"][:_MOST_RANKS]} for path in summary["paths"][:_MOST_RANKS]],
        "followed_total": len(summary["followed"]),
        "last_lines": [],
    }
