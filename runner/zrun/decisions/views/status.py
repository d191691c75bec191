"""Builds the status object, verdict and job summary from a job's state and its ranks' latest rows.

These pure functions feed the HTTP API, the command line and verdict.json. The result types are in schema.py.

Start with `job_view` and `verdict_view`, which share `_outline`. They combine the journaled `Job` with live data:

- `nodes` has each node's latest report, with one *row*, a heartbeat, for each rank.
- `standstill` says since when the job has made no progress, and `saves` for how long saves have blocked each attempt.
- `past` caches the views of old attempts and incidents.

*Machine time* is the job machine's clock, in seconds. The module also words the verdict's advice, in `next_step`.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, cast

from msgspec.structs import asdict

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.ipc.time_account import Account, job_account
from zrun.core.resume_advice import OBSERVED, for_torchrun_form, repeat_command, same_command
from zrun.core.resume_point import Obstacle, ResumeKind
from zrun.core.states import JobState, exit_code_of
from zrun.core.strings.formatting import format_timestamp
from zrun.decisions.hang.collective_names import name_collective
from zrun.decisions.hang.patience import patience_s
from zrun.decisions.hang.timeouts import Limit, format_seconds
from zrun.decisions.hang.wait_cause import Standings
from zrun.decisions.job.recovery.appends import appended_twice
from zrun.decisions.job.recovery.budgets import remaining_budgets
from zrun.decisions.job.recovery.resume_point import find_resume_point
from zrun.decisions.job.recovery.script_saves import script_checkpoint
from zrun.decisions.job.state import CheckpointRecord, Job, Member
from zrun.decisions.views.cache import ViewCache
from zrun.decisions.views.findings import findings_view
from zrun.decisions.views.goodput import goodput
from zrun.decisions.views.incidents import WallClock, hung_ranks, incident_detail, no_wall_clock, truncate_strings
from zrun.decisions.views.losses import bad_losses_view
from zrun.decisions.views.resuming import describe_point, resume_point_view
from zrun.decisions.views.save_time import NO_SAVES, SaveSeconds
from zrun.decisions.views.schema import (
    AttemptStatus,
    CheckpointStatus,
    GpuStatus,
    HeldMemoryStatus,
    IncidentDetail,
    JobStatus,
    JobSummary,
    JobVerdict,
    NodeStatus,
    Overdue,
    RankStatus,
    RestartBudget,
    RiskStatus,
    SavedStatus,
    UsageStatus,
)
from zrun.decisions.views.standstill import ADVANCING, Standstill, seconds_since
from zrun.decisions.views.time import time_view
from zrun.spec.job import Checkpoint, JobSpec
from zrun.wire.report import HeldMemory, Vitals
from zrun.wire.usage import NodeUsage

_MAX_CHECKPOINTS: Final = 20
_TELL_HOW: Final = "the script would start over: tell zrun how it resumes with {setting}, then run `zrun resume {job}`"
_NOT_RESTORED: Final = "--observe restores nothing: the script starts over unless it uses Session or resumes by itself"


def checkpoints_view(job: Job, copies: Sequence[tuple[int, int] | None]) -> list[CheckpointStatus]:
    """Return the latest checkpoints and the in-memory snapshot, ordered by step.

    `copies` holds (step, bytes) of each node's latest snapshot, or None. A snapshot is listed only while the job runs
    and every node has its part. Each node keeps its last two, so the lowest of the latest steps exists on all.
    """
    view = [_on_disk(record) for record in job.checkpoints[-_MAX_CHECKPOINTS:]]

    node_snapshots = [copy for copy in copies if copy is not None]
    if not job.over and node_snapshots and len(node_snapshots) == len(copies):
        step = min(step for step, _ in node_snapshots)
        view.append(
            {
                "step": step,
                "tier": "memory",
                "state": "complete",
                "bytes": sum(size for _, size in node_snapshots),
                "batch": None,
                "attempt": job.attempt,
                "seconds": None,
                "name": "memory",
            }
        )
        view.sort(key=lambda checkpoint: int(checkpoint["step"]))
    return view


def common_snapshot_step(copies: Sequence[tuple[int, int] | None]) -> int:
    """Return the newest step that every node holds in memory, or 0."""
    return min((copy[0] if copy is not None else 0 for copy in copies), default=0)


def _on_disk(checkpoint: CheckpointRecord) -> CheckpointStatus:
    return {
        "step": checkpoint.step,
        "tier": checkpoint.tier,
        "state": "complete",
        "bytes": checkpoint.bytes,
        "batch": checkpoint.batch,
        "attempt": checkpoint.attempt,
        "seconds": round(checkpoint.seconds, 3),
        "blocked_s": round(checkpoint.blocked_s, 4),
        "name": checkpoint.path.rpartition("/")[2],
    }


_MAX_SAVE_FAILURES: Final = 5
"""How many of the latest failed saves are shown."""


@dataclass(frozen=True, slots=True)
class LiveNode:
    """A node's latest report on the job's current attempt."""

    heard_s: float = 0.0
    """Age of the report."""
    connected: bool = True
    rows: Sequence[RankRow] = ()
    """The heartbeats of its ranks, for the newest attempt only."""
    total_steps: int = 0
    metrics: Mapping[str, Any] = field(default_factory=dict)
    """Metrics reported by the script. Only the node of rank 0 has them."""
    phase_names: Mapping[int, str] = field(default_factory=dict)
    """Rank -> name of the script's own phase it is in."""
    standings: Standings = field(default_factory=dict)
    """Each stalled rank's newest collective in each of its process groups."""
    warnings: Sequence[str] = ()
    left_behind: Sequence[str] = ()
    host: str = ""
    gpus: Sequence[GpuStatus] = ()
    standbys: Sequence[int] = ()
    """Bytes of memory used by each standby worker."""
    mirrored: int = 0
    """Bytes of another node's state that it keeps in memory."""
    held: HeldMemory | None = None
    """The host memory that zrun holds on the node, by use."""
    usage: NodeUsage | None = None
    session: bool = False
    """The script uses zrun's Session."""
    memory: tuple[int, int] | None = None
    """(step, bytes) of the newest copy that its ranks hold in memory."""
    accounts: Mapping[int, Account] = field(default_factory=dict)
    """The time accounts of the newest attempt, by rank."""
    missing_mirror: str = ""
    """Why this node has no usable copy of its neighbour's snapshots; empty if all is well."""
    mirrored_step: int = 0
    """The step of the neighbour's snapshot that this node holds, or 0."""


Nodes = Mapping[str, LiveNode]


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
    """Return the status object at machine time `now`. Timestamps are null without `submitted_unix`."""
    warnings = [text for node in nodes.values() for text in node.warnings]
    if job.spec is not None and job.spec.observe and job.attempt > 1:  # the launch has said "resuming"
        warnings.append(_NOT_RESTORED)
    if job.start_check is not None and job.start_check.warning:
        warnings.append(job.start_check.warning)

    return {
        **_outline(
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
        # The coordinator fills in these two, from its own measurements.
        "stragglers": [],
        "steps_per_s": None,
        "limits": {limit.name: f"{format_seconds(limit.seconds)} ({limit.source})" for limit in limits},
        # Without a Session, the patience shown is that for a stall in the script's own code.
        "patience_s": patience_s(job, own_code=any(not node.session for node in nodes.values())),
        "submitted_at_s": round(job.submitted_at, 3),
        "ended_at_s": None if job.ended_at is None else round(job.ended_at, 3),
        "now_s": round(now, 3),
        "run_dir": job.run_dir,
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
    reports = {name: replace(node, heard_s=0.0) for name, node in (nodes or {}).items()}
    view = _outline(
        job,
        now=None,
        nodes=reports,
        wall_clock=wall_times(job, submitted_unix),
        past=past or ViewCache(),
        standstill=standstill,
        saves=saves,
    )
    return {**view, "nodes": [{**node, "heard_s": None} for node in view["nodes"]]}


def _outline(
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
    accounts = {rank: account for node in nodes.values() for rank, account in node.accounts.items()}
    live_rows = [] if now is None else rows
    until = job.ended_at if now is None else now

    return {
        "job": job.job,
        "name": job.spec.name if job.spec is not None else "",
        "state": job.state.value,
        "reason": truncate_strings(job.reason),
        "exit_code": int(exit_code_of(job.state, timed_out=job.timed_out)),
        "attempt": job.attempt,
        "step": _step(job, live_rows),
        "total_steps": max((node.total_steps for node in nodes.values()), default=0) or None,
        # The slowest rank's last step.
        "step_s": _round_finite(max((row.step_s for row in rows), default=0.0), 6) or None,
        "goodput": None if until is None else goodput(job, until, _completed_step(live_rows), standstill, saves),
        "nodes": _nodes(job, nodes, standstill.limit_s),
        "incident": fatal_incident(job),
        "hint": next_step(job),
        "attempts": _attempts(job, rows, now, wall_clock, past),
        "incidents": past.incidents(job, wall_clock),
        "checkpoints": checkpoints_view(job, _node_snapshots(job, nodes)),
        "script_checkpoint": script_checkpoint(job),
        "saved": saved_view(job),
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
        "skipped_data": {entry: data for entry, data in job.skipped_data.items() if entry in job.quarantined},
        "skipped_on_request": list(job.skipped_batches),
        "appended_twice": appended_twice(job),
    }


def overdue_view(job: Job, now: float, standstill: Standstill) -> Overdue:
    shown = ADVANCING if job.over else standstill
    return {
        "no_step_s": seconds_since(shown.no_step_since, now),
        "no_progress_s": seconds_since(shown.no_progress_since, now),
    }


def current_speed(job: Job, standstill: Standstill, steps_per_s: float | None) -> float | None:
    """Return the measured speed, or None if it no longer says anything about the job."""
    is_overdue = standstill.no_step_since is not None or standstill.no_progress_since is not None
    advances = job.state is JobState.RUNNING and job.open_incident is None and not is_overdue
    return steps_per_s if advances else None


def saved_view(job: Job) -> SavedStatus | None:
    """Return the checkpoint on disk that the job would continue from, or else one that its script may load."""
    point = find_resume_point(job)
    if point is not None and point.source is ResumeKind.ZRUN:
        return {"step": point.step, "tier": "disk", "path": point.path}
    # IGNORED means that the last restart did not read the script's checkpoint.
    return None if point is None or point.obstacle is Obstacle.IGNORED else script_checkpoint(job)


def restarts_view(job: Job) -> RestartBudget:
    left = remaining_budgets(job)
    spent = {str(fault): count for fault, count in job.spent.by_class.items() if fault in left}
    return {"used": job.restarts, "left": left, "spent": spent}


def risks_view(job: Job) -> list[RiskStatus]:
    return [{"code": risk.code, "what": risk.what, "hint": risk.hint} for risk in job.resume_risks]


def fatal_incident(job: Job) -> int | None:
    """Return the number of the incident that has failed the job. A job that a resume risk has failed has none."""
    if job.state is not JobState.FAILED or not job.incidents or (job.current and job.current.fatal_risk):
        return None
    return job.incidents[-1].number


def next_step(job: Job) -> str | None:
    """Return what the user should do next, or None if that is a plain `zrun resume`.

    The advice for the failure comes first, followed by how to continue a job that has ended without success.

    Hints are written for a job file, and so say `zrun resume JOB`. A job that was typed as a command has
    `spec.torchrun`, and is continued by repeating that command. `for_torchrun_form` rewrites a hint accordingly.
    """
    hint = _failure_hint(job)
    if job.spec is None or not job.over or job.state is JobState.SUCCEEDED:
        return hint
    # zrun has only observed the job, and has nothing to resume from. So the user continues as without zrun.
    if job.spec.observe and not job.checkpoints and (not hint or "zrun resume" in hint):
        return OBSERVED

    says_how_to_continue = "zrun resume" in (hint or "") or "--fresh" in (hint or "")
    if hint and not says_how_to_continue and not job.spec.observe and saved_view(job) is not None:
        hint = f"{hint.rstrip('.')}; to continue after that, run `zrun resume {job.job}`"

    # If the last restart has ignored the script's save, a plain resume would start over too.
    point = find_resume_point(job)
    if point is not None and point.obstacle is Obstacle.IGNORED and not hint:
        hint = _TELL_HOW.format(setting="restart.args" if job.spec.torchrun is None else "--restart-args", job=job.job)
        return hint if job.spec.torchrun is None else for_torchrun_form(hint, job.job, job.spec.nodes_max)

    if job.spec.torchrun is None:
        return hint
    if job.state is JobState.PREEMPTED and not job.spec.observe:
        return _advise_preempted_command(job, job.spec)
    if job.state is JobState.FAILED and not hint and not _may_have_progress(job, job.spec):
        return f"fix the cause, then {same_command(job.spec.nodes_max)}"
    return for_torchrun_form(hint or "zrun resume", job.job, job.spec.nodes_max)


def _advise_preempted_command(job: Job, spec: JobSpec) -> str:
    """Advise repeating the command. After a preemption, it resumes without `--resume=JOB`."""
    point = find_resume_point(job)
    if point is not None and point.source is ResumeKind.START:
        return f"{same_command(spec.nodes_max)}; the job will {describe_point(point)}"

    began_with_fresh = job.attempts[0].fresh if job.attempts else job.fresh
    remark = ", without --fresh" if began_with_fresh else " (--fresh starts over)"
    return repeat_command(None, spec.nodes_max, remark)


def _may_have_progress(job: Job, spec: JobSpec) -> bool:
    """Whether the job has completed a step, or may have a save to resume from."""
    has_own_directory = spec.checkpoint.dir != Checkpoint().dir  # it may hold saves from before this run
    if job.checkpoints or job.script_save or has_own_directory:
        return True
    return any(attempt.reached for attempt in job.attempts)


def _failure_hint(job: Job) -> str | None:
    """What to do about a failed job that a plain `zrun resume` would not fix."""
    if job.state is JobState.FAILED and job.current and job.current.fatal_risk:
        return job.current.fatal_risk.hint or None
    return (job.incidents[-1].hint or None) if fatal_incident(job) else None


def incident_view(job: Job, number: int, *, submitted_unix: float | None = None) -> IncidentDetail:
    """Return the contents of incident.json. Raises IndexError for a number that the job does not have."""
    return incident_detail(job, job.incidents[number - 1], wall_times(job, submitted_unix))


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


def _node_names(job: Job, nodes: Nodes) -> list[str]:
    """Nodes of the newest attempt in the order of their ranks, then those that only wait."""
    assigned = list(job.current.nodes) if job.current is not None else []
    return assigned + sorted({*job.nodes, *nodes}.difference(assigned))


def reached_step(job: Job, reported: int) -> int:
    """Return the step that every rank has `reported`, falling back to the journaled step."""
    if reported or (current := job.current) is None:
        return reported
    return max(current.completed, current.resumed_step or 0) or job.best_step


def _step(job: Job, rows: Sequence[RankRow]) -> int:
    """Return the step of the rank that is furthest behind, or the journaled step if no rank has reported one."""
    return min(row.step for row in rows) if any(row.step for row in rows) else reached_step(job, 0)


def _completed_step(rows: Sequence[RankRow]) -> int:
    """Return the step that all ranks have completed. A row has the step that its rank is in, unless it has finished."""
    if not rows or any(RowFlag.STEPPING not in row.flags for row in rows):
        return 0
    return min(row.step if RowFlag.FINISHED in row.flags else row.step - 1 for row in rows)


def _node_snapshots(job: Job, nodes: Nodes) -> list[tuple[int, int] | None]:
    """Return the (step, bytes) of the newest snapshot on each node of the latest attempt, or None where it has none."""
    members = job.current.nodes if job.current is not None else ()
    return [nodes[name].memory if name in nodes else None for name in members]


def _missing_mirrors(job: Job, nodes: Nodes) -> list[str]:
    members = job.current.nodes if job.current is not None else ()
    return [nodes[name].missing_mirror for name in members if name in nodes]


def _mirrored_step(job: Job, nodes: Nodes) -> int:
    members = job.current.nodes if job.current is not None else ()
    return min((nodes[name].mirrored_step if name in nodes else 0 for name in members), default=0)


def _nodes(job: Job, nodes: Nodes, limit_s: float) -> list[NodeStatus]:
    hung = hung_ranks(job)
    view = [
        _node(name, job.nodes.get(name), nodes.get(name), hung, limit_s, over=job.over)
        for name in _node_names(job, nodes)
    ]
    spares = set(job.spares) if not job.over else set()
    return [{**node, "state": "spare"} if node["state"] == "ok" and node["node"] in spares else node for node in view]


def _node(
    name: str, member: Member | None, report: LiveNode | None, hung: Collection[int], limit_s: float, *, over: bool
) -> NodeStatus:
    # After the job's end, the ranks' last positions are still shown, but the node's use of resources is not.
    last_report = report or LiveNode()
    current = LiveNode() if over else last_report

    ranks = []
    for row in last_report.rows:
        own_phase = last_report.phase_names.get(row.rank, "")
        view = rank_view(
            row, last_report.heard_s, own_phase, last_report.standings.get(row.rank, ()), hung, limit_s, over=over
        )
        view["time"] = time_view(last_report.accounts.get(row.rank))
        ranks.append(view)

    return {
        "node": name,
        "state": node_state(member, report),
        "heard_s": None if report is None else round(report.heard_s, 3),
        "host": last_report.host,
        "ranks": ranks,
        "standbys": list(current.standbys),
        "mirrored": current.mirrored,
        "held_memory": cast("HeldMemoryStatus", asdict(current.held or HeldMemory())),
        "usage": _usage(current.usage) if current.usage is not None and current.usage.ranks else None,
        "gpu_status": list(current.gpus),
        "hardware_problem": member.hardware_problem if member is not None else "",
        "excluded": member.excluded if member is not None else "",
    }


def _usage(usage: NodeUsage) -> UsageStatus:
    return cast("UsageStatus", {**asdict(usage), "ranks": [asdict(rank) for rank in usage.ranks]})


def node_state(member: Member | None, report: LiveNode | None) -> str:
    if member is not None and member.silent:
        return "silent"
    if (member is not None and member.gone) or (report is not None and not report.connected):
        return "gone"
    if member is not None and member.leaving_in_s is not None:
        return "leaving"
    return "ok"


def rank_view(
    row: RankRow,
    heard_s: float,
    own_phase: str,
    standings: Sequence[GroupPosition],
    hung: Collection[int],
    limit_s: float = math.inf,
    *,
    over: bool,
) -> RankStatus:
    """Describe one rank, which is stalled after `limit_s` without progress.

    If the job is `over`, the rank is not alive, whatever its last row says.
    """
    ended = over or not row.flags & RowFlag.ALIVE
    has_collectives = RowFlag.RECORDER in row.flags and row.coll_seq > 0
    # A new collective counts as progress too. The row's ages date from its report, which is itself `heard_s` old.
    quiet_s = heard_s + (min(row.age_s, row.coll_age_s) if has_collectives else row.age_s)
    waits_for_hung = bool(hung) and RowFlag.IN_COLLECTIVE in row.flags

    collective = name_collective(row.coll_op, row.coll_seq, standings)
    if RowFlag.DEVICE_STALLED in row.flags or row.coll_op in POINT_TO_POINT:
        # Show no sequence number. A send has none, and the host's is ahead of the one at which its GPU is stuck.
        collective = row.coll_op

    return {
        "rank": row.rank,
        "pid": row.pid or None,
        "phase": own_phase or row.phase.label,
        "step": row.step,
        "batch": str(row.batch) if row.batch is not None else None,
        "age_s": _round_finite(row.age_s + (0.0 if ended else heard_s)),
        "state": _rank_state(row, ended=ended),
        "collective": collective if RowFlag.IN_COLLECTIVE in row.flags else None,
        "hung": row.rank in hung and not ended,
        "stalled": (quiet_s >= limit_s or waits_for_hung) and not ended,
        "watched": RowFlag.UNSEEN not in row.flags,
        "can_save": RowFlag.STOPS_AT_STEP in row.flags,
        "in_loader": RowFlag.IN_LOADER in row.flags,
        "cpu": _round_finite(row.cpu, 2),
        "step_s": _round_finite(row.step_s, 6),
        "wait_share": None if row.wait_share is None else round(row.wait_share, 3),
    }


def _rank_state(row: RankRow, *, ended: bool) -> str:
    if RowFlag.FAILED in row.flags:
        return "failed"
    if RowFlag.FINISHED in row.flags:
        return "finished"
    if ended:
        return "absent"
    # T is the kernel's state for a process that a signal has stopped.
    return "stopped" if row.state == "T" else "alive"


def _attempts(
    job: Job, rows: Sequence[RankRow], now: float | None, wall_clock: WallClock, past: ViewCache
) -> list[AttemptStatus]:
    """Return all attempts, updating the latest from rank rows, which are newer than the journal."""
    view = past.attempts(job, now, wall_clock)
    begun = min((row.step for row in rows), default=0)
    if view and begun:
        view[-1]["last_step"] = max(view[-1]["last_step"] or 0, begun)
        view[-1]["completed_step"] = max(view[-1].get("completed_step") or 0, _completed_step(rows)) or None
    return view


def _round_finite(value: float, digits: int = 3) -> float:
    """Round a number from an agent, replacing NaN and infinity, which JSON cannot represent."""
    return round(value, digits) if math.isfinite(value) else 0.0


def gpu_statuses(vitals: Vitals) -> list[GpuStatus]:
    return [cast("GpuStatus", asdict(gpu)) for gpu in vitals.gpu_readings]
