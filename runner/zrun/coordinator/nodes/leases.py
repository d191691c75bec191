"""Collects the evidence about an attempt's absent nodes, and journals what the job machine concludes from it."""

import math
from collections.abc import Set as AbstractSet

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.table import NodeEntry
from zrun.decisions.events import LeasesExtended
from zrun.decisions.job.membership.leases import ABSENT, Absence, Witness, extended_leases, is_proved_down
from zrun.decisions.job.membership.nodes import is_lost


def review_leases(cluster: Cluster, job: JobRecord, quiet: AbstractSet[str]) -> list[NodeEntry]:
    """Update the job's extended leases, and return the nodes that are proved down without waiting for a lease.

    `quiet` must include every node that is absent from any job.
    """
    current = job.state.current
    table = cluster.table.nodes
    restart = job.spec.restart
    if current is None or current.down or len(current.assignments) == 1 or restart.fence == "lease":
        return []
    now = cluster.silence.now
    found = (_absence(job, name, table.get(name), now) for name in current.nodes if name in quiet or name not in table)
    absent = [one for one in found if one is not None]
    if not absent and not current.extended:
        return []
    newest = max((table[name] for name in current.nodes if name in table), key=lambda seen: seen.heard, default=None)
    witness = Witness(now, now) if newest is None else _witness(newest, job.id, current.number)
    extended = extended_leases(absent, witness, now, restart.lease_s)
    if extended != current.extended:
        cluster.emit(job.id, LeasesExtended(current.number, sorted(extended)))
    return [table[one.node] for one in absent if is_proved_down(one, witness)]


def _absence(job: JobRecord, node: str, seen: NodeEntry | None, now: float) -> Absence | None:
    member = job.state.nodes[node]
    lost = is_lost(job.state, member)
    if seen is None:
        return Absence(node, -math.inf, lost=lost)
    if now - seen.heard >= ABSENT * job.spec.restart.lease_s:
        seen.absent_at = now
    elif seen.closed is None:
        return None
    return Absence(node, max(seen.heard, seen.renewed), seen.died if seen.boot == member.boot else None, lost)


def _witness(seen: NodeEntry, job: str, attempt: int) -> Witness:
    if not seen.serial:  # its connection is new, so nothing is known about its ranks
        return Witness(seen.heard, seen.heard)
    still_s = min((row.coll_age_s for row in seen.rows_of(job, attempt) if row.coll_seq), default=math.inf)
    return Witness(max(seen.heard - still_s, seen.absent_at), seen.heard)
