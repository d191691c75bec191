"""Describes a job's nodes and their ranks, for the key "nodes" of the status object.

Two sources tell of a node, and either may be missing: the journal has its `Member`, and its agent's latest report is
a `LiveNode`. That report has one *row*, a heartbeat, for each rank.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, cast

from msgspec.structs import asdict

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.ipc.time_account import Account
from zrun.decisions.hang.collective_names import name_collective
from zrun.decisions.hang.wait_cause import Standings
from zrun.decisions.job.state import Job, Member
from zrun.decisions.views.incidents import hung_ranks
from zrun.decisions.views.schema import GpuStatus, HeldMemoryStatus, NodeStatus, RankStatus, UsageStatus
from zrun.decisions.views.time import time_view
from zrun.wire.report import HeldMemory, Vitals
from zrun.wire.usage import NodeUsage


@dataclass(frozen=True, slots=True)
class LiveNode:
    """A node's latest report on the job's current attempt."""

    report_age_s: float = 0.0
    connected: bool = True
    rows: Sequence[RankRow] = ()
    """The heartbeats of its ranks, for the newest attempt only."""
    total_steps: int = 0
    metrics: Mapping[str, Any] = field(default_factory=dict)
    """Metrics reported by the script. Only the node of rank 0 has them."""
    phase_names: Mapping[int, str] = field(default_factory=dict)
    """Rank -> name of the script's own phase it is in."""
    collective_positions: Standings = field(default_factory=dict)
    """Each stalled rank's newest collective in each of its process groups."""
    warnings: Sequence[str] = ()
    left_behind: Sequence[str] = ()
    host: str = ""
    gpus: Sequence[GpuStatus] = ()
    standby_bytes: Sequence[int] = ()
    """Bytes of memory used by each standby worker."""
    mirrored_bytes: int = 0
    """Bytes of another node's state that it keeps in memory."""
    held_memory: HeldMemory | None = None
    """The host memory that zrun holds on the node, by use."""
    usage: NodeUsage | None = None
    newest_snapshot: tuple[int, int] | None = None
    """(step, bytes) of the newest copy that its ranks hold in memory."""
    time_accounts: Mapping[int, Account] = field(default_factory=dict)
    """The time accounts of the newest attempt, by rank."""
    missing_mirror: str = ""
    """Why this node has no usable copy of its neighbour's snapshots; empty if all is well."""
    mirrored_step: int = 0
    """The step of the neighbour's snapshot that this node holds, or 0."""


Nodes = Mapping[str, LiveNode]
_MAX_AWAITED: Final = 8


def nodes_view(job: Job, nodes: Nodes, limit_s: float) -> list[NodeStatus]:
    """Describe all nodes. A rank counts as stalled after `limit_s` without progress."""
    hung = hung_ranks(job)
    view = [
        _node(name, job.nodes.get(name), nodes.get(name), hung, limit_s, over=job.has_ended)
        for name in _node_names(job, nodes)
    ]
    spares = set(job.spares) if not job.has_ended else set()
    return [{**node, "state": "spare"} if node["state"] == "ok" and node["node"] in spares else node for node in view]


def _node_names(job: Job, nodes: Nodes) -> list[str]:
    """Nodes of the newest attempt in the order of their ranks, then those that only wait."""
    assigned = list(job.latest_attempt.nodes) if job.latest_attempt is not None else []
    return assigned + sorted({*job.nodes, *nodes}.difference(assigned))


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
            row,
            last_report.report_age_s,
            own_phase,
            last_report.collective_positions.get(row.rank, ()),
            hung,
            limit_s,
            over=over,
        )
        view["time"] = time_view(last_report.time_accounts.get(row.rank))
        ranks.append(view)

    return {
        "node": name,
        "state": node_state(member, report),
        "heard_s": None if report is None else round(report.report_age_s, 3),
        "host": last_report.host,
        "ranks": ranks,
        "standbys": list(current.standby_bytes),
        "mirrored": current.mirrored_bytes,
        "held_memory": cast("HeldMemoryStatus", asdict(current.held_memory or HeldMemory())),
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
    report_age_s: float,
    own_phase: str,
    collective_positions: Sequence[GroupPosition],
    hung: Collection[int],
    limit_s: float = math.inf,
    *,
    over: bool,
) -> RankStatus:
    """Describe one rank, which is stalled after `limit_s` without progress.

    `own_phase` is the script's name for the rank's phase, or "". `hung` has the ranks that are taken for hung. If the
    job is `over`, the rank is not alive, whatever its last row says.
    """
    ended = over or not row.flags & RowFlag.ALIVE
    has_collectives = RowFlag.RECORDER in row.flags and row.collectives_entered > 0
    # A new collective counts as progress too. The row's ages date from its report, so the report's own age is added.
    quiet_s = report_age_s + (min(row.progress_age_s, row.coll_age_s) if has_collectives else row.progress_age_s)
    is_device_stalled = RowFlag.DEVICE_STALLED in row.flags
    waits_for_hung = bool(hung) and (RowFlag.IN_COLLECTIVE in row.flags or is_device_stalled)

    collective = name_collective(row.coll_op, row.collectives_entered, collective_positions)
    if is_device_stalled or row.coll_op in POINT_TO_POINT:
        # Show no sequence number. The host's is ahead of the one at which a stalled GPU is stuck, and a send has none.
        collective = row.coll_op

    return {
        "rank": row.rank,
        "pid": row.pid or None,
        "phase": own_phase or row.phase.label,
        "step": row.step,
        "batch": str(row.batch) if row.batch is not None else None,
        "age_s": round_finite(row.progress_age_s + (0.0 if ended else report_age_s)),
        "state": _rank_state(row, ended=ended),
        "collective": collective if RowFlag.IN_COLLECTIVE in row.flags else None,
        "waits_for": sorted(hung)[:_MAX_AWAITED] if waits_for_hung and row.rank not in hung and not ended else [],
        "hung": row.rank in hung and not ended,
        "stalled": (quiet_s >= limit_s or waits_for_hung) and not ended,
        "watched": RowFlag.UNSEEN not in row.flags,
        "can_save": RowFlag.STOPS_AT_STEP in row.flags,
        "in_loader": RowFlag.IN_LOADER in row.flags,
        "cpu": round_finite(row.cpu_cores_used, 2),
        "step_s": round_finite(row.step_s, 6),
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


def round_finite(value: float, digits: int = 3) -> float:
    """Round a number from an agent, replacing NaN and infinity, which JSON cannot represent."""
    return round(value, digits) if math.isfinite(value) else 0.0


def gpu_statuses(vitals: Vitals) -> list[GpuStatus]:
    return [cast("GpuStatus", asdict(gpu)) for gpu in vitals.gpu_readings]
