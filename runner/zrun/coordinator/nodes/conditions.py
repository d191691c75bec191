"""Names a node's *condition*: the one word that `zrun ls --nodes` and the dashboard show for it."""

from enum import StrEnum

from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.nodes.eligibility import SILENT_S


class Condition(StrEnum):
    OK = "ok"
    UNREACHABLE = "unreachable"
    """Its agent has disconnected, or has stopped reporting."""
    LEAVING = "leaving"
    QUARANTINED = "quarantined"
    CLOSED = "closed"
    """No job may start there for another reason, such as its health."""
    DRAINING = "draining"
    """It is drained, and still has jobs."""
    DRAINED = "drained"


def known_nodes(cluster: ClusterState) -> set[str]:
    """A node that is drained or has a job stays known while its agent is off, even to a restarted coordinator."""
    unfinished = cluster.unfinished_jobs.keys()
    with_jobs = {node for node, jobs in cluster.jobs_by_node.items() if not unfinished.isdisjoint(jobs)}
    return cluster.node_table.nodes.keys() | cluster.node_registry.drained | with_jobs


def find_condition(cluster: ClusterState, node: str) -> tuple[Condition, str]:
    """Return the node's condition with its reason, which is empty if the node is OK."""
    condition, reason = find_fault(cluster, node)
    if node not in cluster.node_registry.drained:
        return condition, reason
    if condition is not Condition.OK:
        return condition, f"{reason}; it is also drained"
    if not cluster.unfinished_jobs.keys().isdisjoint(cluster.jobs_by_node.get(node, ())):
        return Condition.DRAINING, "it finishes its jobs, and takes no new one"
    return Condition.DRAINED, "it takes no new job"


def find_fault(cluster: ClusterState, node: str) -> tuple[Condition, str]:
    """Like `find_condition`, but without regard to a drain."""
    node_entry = cluster.node_table.nodes.get(node)
    if node_entry is None or not node_entry.connected:
        disconnect_reason = node_entry.disconnect_reason if node_entry is not None else ""
        return Condition.UNREACHABLE, disconnect_reason or "no report since the coordinator started"

    reason = cluster.why_node_unavailable(node_entry)
    if not reason:
        return Condition.OK, ""
    if node_entry.report is not None and cluster.silence_clock.now - node_entry.reported_at >= SILENT_S:
        return Condition.UNREACHABLE, reason
    if node_entry.report is not None and node_entry.report.leaving_in_s is not None:
        return Condition.LEAVING, "its agent is shutting down"
    is_quarantined = cluster.node_registry.quarantine_reason(node, cluster.clock.now())
    return Condition.QUARANTINED if is_quarantined else Condition.CLOSED, reason


def time_since_report_s(cluster: ClusterState, node: str) -> float | None:
    """Return the time since the node's last report, or None if this coordinator knows it only from the journal."""
    node_entry = cluster.node_table.nodes.get(node)
    if node_entry is None or not (node_entry.connected or node_entry.disconnect_reason):
        return None
    return round(max(0.0, cluster.clock.now() - node_entry.reported_at_machine_time), 3)
