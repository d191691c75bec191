"""Collects the evidence about an attempt's absent nodes, and journals what the job machine concludes from it.

A node that has stopped reporting may still be training. Collectives need every node, so the ranks of the others show
whether it is. The node that has reported last serves as the *witness*: while its collectives go on, the absent nodes'
leases are extended.

A node is *absent* if it is disconnected, or has not reported for half a lease. It is *proved down* if its agent is
known to be dead, or a new node has replaced it, and the witness's collectives have stopped since.

All times are on `cluster.silence_clock`, which leaves out the coordinator's own stalls.
"""

import math
from collections.abc import Set as AbstractSet

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.table import NodeEntry
from zrun.decisions.events import LeasesExtended
from zrun.decisions.job.membership.leases import (
    ABSENT,
    Absence,
    Witness,
    extended_leases,
    is_proved_down,
    mark_replaced,
)
from zrun.decisions.job.membership.nodes import is_lost


def review_leases(cluster: Cluster, job: JobRecord, quiet: AbstractSet[str]) -> list[NodeEntry]:
    """Update the job's extended leases, and return the nodes that are proved down without waiting for a lease.

    `quiet` has the nodes that may be absent. The caller finds them once for all jobs, by the shortest lease of any.
    """
    attempt = job.state.latest_attempt
    table = cluster.node_table.nodes
    restart = job.spec.restart
    if attempt is None or attempt.down:  # no rank is left that could be training
        return []
    if len(attempt.assignments) == 1:  # no other node could be the witness
        return []
    if restart.fence == "lease":  # the user wants a node given up as soon as its lease expires
        return []

    now = cluster.silence_clock.now
    absent = []
    for name in attempt.nodes:
        if name in quiet or name not in table:
            absence = _absence(job, name, table.get(name), now)
            if absence is not None:
                absent.append(absence)
    # This is the usual case: all nodes report, and there is no earlier extension to withdraw.
    if not absent and not attempt.extended:
        return []

    # Each node of a command is started for this job, so one that comes while another is absent is its replacement.
    if job.spec.torchrun is not None:
        outsiders = (entry for name, entry in table.items() if attempt.assignment_of(name) is None)
        absent = mark_replaced(absent, [entry.joined_at for entry in outsiders if entry.connected])

    node_entries = [table[name] for name in attempt.nodes if name in table]
    last_heard_node = max(node_entries, key=lambda node_entry: node_entry.reported_at, default=None)
    if last_heard_node is None:
        witness = Witness(still_since=now, last_heard_at=now)
    else:
        witness = _witness(last_heard_node, job.id, attempt.number)

    extended = extended_leases(absent, witness, now, restart.lease_s)
    if extended != attempt.extended:
        cluster.emit(job.id, LeasesExtended(attempt.number, sorted(extended)))
    return [table[absence.node] for absence in absent if absence.node in table and is_proved_down(absence, witness)]


def _absence(job: JobRecord, node: str, node_entry: NodeEntry | None, now: float) -> Absence | None:
    """Describe the node's absence, or return None if it is connected and has reported recently."""
    member = job.state.nodes[node]
    lost = is_lost(job.state, member)
    if node_entry is None:
        return Absence(node, since=-math.inf, is_declared_lost=lost)

    if now - node_entry.reported_at >= ABSENT * job.spec.restart.lease_s:
        # Remember this for `_witness`: once the node is back, it cannot vouch for the time until now.
        node_entry.absent_at = now
    elif node_entry.disconnected_at is None:  # it is still connected
        return None

    # A death counts only if it is that of the agent that the job knows, and not of another start (`boot`) on that node.
    found_dead_at = node_entry.found_dead_at if node_entry.boot == member.boot else None
    # While an agent is stalled, its shim renews the lease, which counts as contact too.
    return Absence(
        node,
        since=max(node_entry.reported_at, node_entry.lease_renewed_at),
        found_dead_at=found_dead_at,
        is_declared_lost=lost,
    )


def _witness(node_entry: NodeEntry, job: str, attempt: int) -> Witness:
    """Return the period in which this node was in contact and its ranks made no progress in collectives.

    If it reported at time 100 that its last collective was 30 s ago, that is from 70 to 100. If the node was itself
    absent until 90, it is from 90 to 100.
    """
    if not node_entry.report_serial:  # it has not reported on this connection yet, so the period is empty
        return Witness(still_since=node_entry.reported_at, last_heard_at=node_entry.reported_at)
    # The time since any rank here last entered or left a collective. A rank that has had none does not count.
    still_s = min(
        (row.coll_age_s for row in node_entry.rows_of(job, attempt) if row.collectives_entered), default=math.inf
    )
    return Witness(
        still_since=max(node_entry.reported_at - still_s, node_entry.absent_at), last_heard_at=node_entry.reported_at
    )
