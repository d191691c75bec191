"""Notes the jobs that have new heartbeats, and selects the node whose rank rows are worth inspecting."""

from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.nodes.reports import VERIFY_EVERY_S
from zrun.coordinator.nodes.table import NodeEntry


class ProgressTracker:
    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster
        self._moved: dict[str, NodeEntry] = {}
        """Job -> a node that reported it since the last `drain`."""

    def note(self, job: str, seen: NodeEntry) -> None:
        """Record that a heartbeat from this node mentions the job."""
        self._moved[job] = seen

    def drain(self) -> dict[str, NodeEntry]:
        """Return and clear the jobs noted since the last call."""
        moved, self._moved = self._moved, {}
        return moved

    def node_to_inspect(self, name: str, seen: NodeEntry) -> NodeEntry | None:
        """Return the node whose rows may yield an event for the job, if any.

        A node that has reconnected but not reported yet is skipped; it would wrongly look idle.
        """
        source = self._candidate(name, seen)
        if source is not None and source.serial and self._cluster.table.nodes.get(source.node) is source:
            return source
        return None

    def _candidate(self, name: str, seen: NodeEntry) -> NodeEntry | None:
        """Pick a node whose rows may show that the attempt started, its progress, or why a rank failed."""
        cluster, job = self._cluster, self._cluster.live.get(name)
        current = job.state.current if job is not None else None
        if job is None or current is None:
            return None
        summary, now = job.journaled, cluster.clock.now()
        if summary.rolled != current.number:
            # Skip nodes lost since: processing their last report again would bring them back.
            here = (node for node, attempt in summary.failures if attempt == current.number and node in summary.heard)
            if (failed := next(here, None)) is not None:
                return cluster.table.nodes.get(failed)
        due = summary.started != current.number or now - summary.verified_at >= VERIFY_EVERY_S
        return seen if due and summary.may_scan_rows(len(current.assignments), now) else None
