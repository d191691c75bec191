"""Builds the status object, verdict and job summary from a job's journaled state and its nodes' latest reports.

These pure functions feed the HTTP API, the command line and verdict.json. The result types are in schema.py, and the
neighbouring modules build the larger parts.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.ipc.time_account import job_account
from zrun.core.states import JobState, exit_code_of
from zrun.core.strings.formatting import format_timestamp
from zrun.decisions.hang.patience import patience_s
from zrun.decisions.hang.timeouts import Limit, format_seconds
from zrun.decisions.job.recovery.appends import appended_twice
from zrun.decisions.job.recovery.budgets import remaining_budgets
from zrun.decisions.job.recovery.script_saves import script_checkpoint
from zrun.decisions.job.state import Job
from zrun.decisions.views.attempt_time import NO_PAUSES, Pauses
from zrun.decisions.views.cache import ViewCache
from zrun.decisions.views.checkpoints import checkpoints_view, common_snapshot_step, saved_view
from zrun.decisions.views.findings import findings_view
from zrun.decisions.views.goodput import goodput
from zrun.decisions.views.incidents import WallClock, incident_detail, no_wall_clock, truncate_strings
from zrun.decisions.views.losses import bad_losses_view
from zrun.decisions.views.next_step import fatal_incident, next_step
from zrun.decisions.views.nodes import Nodes, nodes_view, round_finite
from zrun.decisions.views.resuming import resume_point_view
from zrun.decisions.views.save_time import NO_SAVES, SaveSeconds
from zrun.decisions.views.schema import (
    AttemptStatus,
    IncidentDetail,
    JobStatus,
    JobSummary,
    JobVerdict,
    Overdue,
    RestartBudget,
    RiskStatus,
)
from zrun.decisions.views.skipped_data import name_shared_samples, skipped_data_view
from zrun.decisions.views.standstill import ADVANCING, Standstill, seconds_since
from zrun.decisions.views.time import time_view

_MAX_SAVE_FAILURES: Final = 5
"""How many of the latest failed saves are shown."""
_NOT_RESTORED: Final = "--observe restores nothing: the script starts over unless it uses Session or resumes by itself"


def job_view(
    job: Job,
    now: float,
    nodes: Nodes,
    *,
    limits: Sequence[Limit] = (),
    submitted_unix: float | None = None,
    past: ViewCache | None = None,
    standstill: Standstill = ADVANCING,
    saves: SaveSeconds = NO_SAVES,
) -> JobStatus:
    """Return the status object of a job.

    Args:
        job: The journaled state.
        now: The present in *machine time*, the job machine's clock in seconds.
        nodes: Each node's latest report, with one *row*, a heartbeat, for each rank.
        limits: The hang detector's time limits.
        submitted_unix: When the job was submitted. Without it, timestamps are null.
        past: Caches the views of old attempts and incidents.
        standstill: Since when the job has made no progress.
        saves: For how long saves have blocked each attempt.

    """
    warnings = [text for node in nodes.values() for text in node.warnings]
    # The launch has told the user that the job is "resuming", which under --observe is up to the script.
    if job.spec is not None and job.spec.observe and job.attempt > 1:
        warnings.append(_NOT_RESTORED)
    if job.start_check is not None and job.start_check.warning:
        warnings.append(job.start_check.warning)
    # The attempt before the latest counts too, because a restart may follow within one poll of the console.
    cut_attempts = [attempt for attempt in job.attempts[-2:] if attempt.cleanup_cut]
    warnings += [f"attempt {attempt.number}: {attempt.cleanup_cut}" for attempt in cut_attempts]
    warnings += name_shared_samples(job).values()

    return {
        **_shared_keys(
            job,
            now,
            nodes,
            wall_clock=wall_times(job, submitted_unix),
            past=past or ViewCache(),
            standstill=standstill,
            saves=saves,
        ),
        **overdue_view(job, now, standstill),
        "metrics": next((dict(node.metrics) for node in nodes.values() if node.metrics), {}),
        "warnings": warnings,
        "left_behind": [leftover for node in nodes.values() for leftover in node.left_behind],
        # The coordinator fills in these three, from its own measurements.
        "stragglers": [],
        "steps_per_s": None,
        "stall": None,
        "limits": {limit.name: f"{format_seconds(limit.seconds)} ({limit.source})" for limit in limits},
        "patience_s": patience_s(job, own_code=bool(nodes) or not job.has_ended),  # an ended job runs no code
        "last_pause_s": None if job.last_pause_s is None else round(job.last_pause_s, 1),
        "submitted_at_s": round(job.submitted_at, 3),
        "ended_at_s": None if job.ended_at is None else round(job.ended_at, 3),
        "now_s": round(now, 3),
        "run_dir": job.run_dir,
    }


def verdict_view(
    job: Job,
    nodes: Nodes | None = None,
    *,
    submitted_unix: float | None = None,
    past: ViewCache | None = None,
    standstill: Standstill = ADVANCING,
    saves: SaveSeconds = NO_SAVES,
) -> JobVerdict:
    """Return the contents of verdict.json, which change only with the job's state.

    Pass `nodes` only for a finished job, since a running job's rows change constantly.
    """
    # The reports' ages are left out, or the file would change as time passes.
    reports = {name: replace(node, report_age_s=0.0) for name, node in (nodes or {}).items()}
    view = _shared_keys(
        job,
        now=None,
        nodes=reports,
        wall_clock=wall_times(job, submitted_unix),
        past=past or ViewCache(),
        standstill=standstill,
        saves=saves,
    )
    return {**view, "nodes": [{**node, "heard_s": None} for node in view["nodes"]]}


def _parent_checkpoint(job: Job) -> str | None:
    """An attempt that has ended before its restore says nothing of where the job begins."""
    if job.attempts and job.attempts[0].number > 1:  # its beginning was in a directory that is gone
        return None
    begun = (attempt for attempt in job.attempts if attempt.resumed_from or attempt.first_step)
    return next((attempt.resumed_from for attempt in begun), None)


def _shared_keys(
    job: Job,
    now: float | None,
    nodes: Nodes,
    wall_clock: WallClock,
    past: ViewCache,
    standstill: Standstill,
    saves: SaveSeconds,
) -> JobVerdict:
    """Return the keys that the status and the verdict share. Without `now`, only journaled progress counts."""
    rows = _rows(nodes)
    accounts = {rank: account for node in nodes.values() for rank, account in node.time_accounts.items()}
    # `now` is None for the verdict, which must not change with each heartbeat or as time passes.
    live_rows = [] if now is None else rows
    until = job.ended_at if now is None else now
    pauses = Pauses(standstill, saves)

    return {
        "job": job.job,
        "name": job.spec.name if job.spec is not None else "",
        "state": job.state.value,
        "reason": truncate_strings(job.reason),
        "reason_code": None if job.reason_code is None else job.reason_code.value,
        "exit_code": int(exit_code_of(job.state, timed_out=job.timed_out)),
        "attempt": job.attempt,
        "step": _step(job, live_rows),
        "total_steps": max((node.total_steps for node in nodes.values()), default=0) or None,
        # The slowest rank's last step.
        "step_s": round_finite(max((row.step_s for row in rows), default=0.0), 6) or None,
        "goodput": None if until is None else goodput(job, until, pauses),
        "nodes": nodes_view(job, nodes, standstill.limit_s),
        "incident": fatal_incident(job),
        "hint": next_step(job),
        "attempts": _attempts(job, rows, now, wall_clock, past),
        "incidents": past.incidents(job, wall_clock, pauses),
        "checkpoints": checkpoints_view(job, _node_snapshots(job, nodes)),
        "script_checkpoint": script_checkpoint(job),
        "saved": saved_view(job),
        "parent_checkpoint": _parent_checkpoint(job),
        "resume_point": resume_point_view(
            job,
            None if now is None else common_snapshot_step(_node_snapshots(job, nodes)),
            _missing_mirrors(job, nodes),
            _mirrored_step(job, nodes),
        ),
        "save_failures": truncate_strings(job.save_failures[-_MAX_SAVE_FAILURES:]),
        "restarts": restarts_view(job),
        "submitted": wall_clock(job.submitted_at),
        "quarantined": list(job.quarantined),
        "resume_risks": risks_view(job),
        "bad_losses": bad_losses_view(job),
        "findings": findings_view(job),
        "time": time_view(job_account(accounts)) if accounts else None,
        # The first is what zrun skips because it has caused faults. The second is what the user has asked to skip.
        "skipped_data": skipped_data_view(job),
        "skipped_on_request": list(job.skipped_batches),
        "appended_twice": appended_twice(job),
        "replaced_saves": [news.what for news in job.replaced_saves],
    }


def job_summary(job: Job, nodes: Nodes, *, submitted_unix: float | None = None) -> JobSummary:
    """One line of the list of jobs."""
    return {
        "job": job.job,
        "name": job.spec.name if job.spec is not None else "",
        "state": job.state.value,
        "reason": truncate_strings(job.reason),
        "attempt": job.attempt,
        "step": _step(job, _rows(nodes)),
        "total_steps": max((node.total_steps for node in nodes.values()), default=0) or None,
        "incidents": len(job.incidents),
        "submitted": wall_times(job, submitted_unix)(job.submitted_at),
        "run_dir": job.run_dir,
    }


def overdue_view(job: Job, now: float, standstill: Standstill) -> Overdue:
    """Return for how long a step, and any progress, have been missing. A job that is over waits for neither."""
    shown = ADVANCING if job.has_ended else standstill
    return {
        "no_step_s": seconds_since(shown.no_step_since, now),
        "no_progress_s": seconds_since(shown.no_progress_since, now),
    }


def current_speed(job: Job, standstill: Standstill, steps_per_s: float | None) -> float | None:
    """Return the measured speed, or None if it no longer says anything about the job."""
    is_overdue = standstill.no_step_since is not None or standstill.no_progress_since is not None
    advances = job.state is JobState.RUNNING and job.open_incident is None and not is_overdue
    return steps_per_s if advances else None


def restarts_view(job: Job) -> RestartBudget:
    left = remaining_budgets(job)
    spent = {str(fault): count for fault, count in job.spent.by_class.items() if fault in left}
    return {"used": job.restarts, "left": left, "spent": spent}


def risks_view(job: Job) -> list[RiskStatus]:
    return [{"code": risk.code, "what": risk.what, "hint": risk.hint} for risk in job.resume_risks]


def incident_view(
    job: Job, number: int, *, submitted_unix: float | None = None, pauses: Pauses = NO_PAUSES
) -> IncidentDetail:
    """Return the contents of incident.json. Raises IndexError for a number that the job does not have."""
    return incident_detail(job, job.incidents[number - 1], wall_times(job, submitted_unix), pauses)


def wall_times(job: Job, submitted_unix: float | None) -> WallClock:
    """Return a converter from machine time to timestamps.

    It lags by the coordinator's downtime, but is stable, so files change only when their content does.
    """
    if submitted_unix is None:
        return no_wall_clock
    unix_at_time_zero = submitted_unix - job.submitted_at
    return lambda at: format_timestamp(unix_at_time_zero + at)


def _rows(nodes: Nodes) -> list[RankRow]:
    return [row for node in nodes.values() for row in node.rows]


def reached_step(job: Job, reported: int) -> int:
    """Return the step that every rank has `reported`, falling back to the journaled step."""
    if reported or (current := job.latest_attempt) is None:
        return reported
    # No step is reported, as just after a restart. If this attempt has none in the journal either, use the job's best.
    return max(current.completed, current.resumed_step or 0) or job.best_step


def _step(job: Job, rows: Sequence[RankRow]) -> int:
    """Return the step of the rank that is furthest behind, or the journaled step if no rank has reported one."""
    # The last rows of a job that has ended may be in a step that failed or was cut off.
    if job.has_ended or not any(row.step for row in rows):
        return reached_step(job, 0)
    return min(row.step for row in rows)


def _completed_step(rows: Sequence[RankRow]) -> int:
    """Return the step that all ranks have completed. A row has the step that its rank is in, unless it has finished."""
    # STEPPING is set once a rank has completed a step.
    if not rows or any(RowFlag.STEPPING not in row.flags for row in rows):
        return 0
    return min(row.step if RowFlag.FINISHED in row.flags else row.step - 1 for row in rows)


def _attempts(
    job: Job, rows: Sequence[RankRow], now: float | None, wall_clock: WallClock, past: ViewCache
) -> list[AttemptStatus]:
    """Return all attempts, updating the latest from rank rows, which are newer than the journal."""
    view = past.attempts(job, now, wall_clock)
    begun_step = min((row.step for row in rows), default=0)
    if view and begun_step:
        view[-1]["last_step"] = max(view[-1]["last_step"] or 0, begun_step)
        view[-1]["completed_step"] = max(view[-1].get("completed_step") or 0, _completed_step(rows)) or None
    return view


def _node_snapshots(job: Job, nodes: Nodes) -> list[tuple[int, int] | None]:
    """Return the (step, bytes) of the newest snapshot on each node of the latest attempt, or None where it has none."""
    members = job.latest_attempt.nodes if job.latest_attempt is not None else ()
    return [nodes[name].newest_snapshot if name in nodes else None for name in members]


def _missing_mirrors(job: Job, nodes: Nodes) -> list[str]:
    """Return each node's reason for having no copy of its neighbour's snapshot, or "" if it has one."""
    members = job.latest_attempt.nodes if job.latest_attempt is not None else ()
    return [nodes[name].missing_mirror for name in members if name in nodes]


def _mirrored_step(job: Job, nodes: Nodes) -> int:
    """Return the newest step of which every node holds its neighbour's snapshot, or 0."""
    members = job.latest_attempt.nodes if job.latest_attempt is not None else ()
    return min((nodes[name].mirrored_step if name in nodes else 0 for name in members), default=0)
