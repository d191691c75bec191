"""Notices that a waiting job's Kubernetes workload has lost all its pods."""

from typing import Final

from zrun.coordinator.cluster.scheduler import NEEDS_NODES
from zrun.coordinator.cluster.state import ClusterState
from zrun.decisions.job.membership.placement import WORKLOAD

DELETED_AFTER_S: Final = 30.0
"""A waiting Kubernetes job is preempted after this long without a pod. Pods that do return resume it."""


class WorkloadWatch:
    """Finds waiting jobs whose Kubernetes workload was deleted. They have no ranks that would notice."""

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster
        self._empty_since: dict[str, float] = {}
        """For each waiting job whose workload has no connected agent, since when that has been so."""

    def abandoned_jobs(self, now: float) -> list[str]:
        """Return the waiting jobs whose workload has had no connected agent for DELETED_AFTER_S."""
        workload_of_job = {
            name: workload
            for name, job in self._cluster.unfinished_jobs.items()
            if job.state.stage in NEEDS_NODES and (workload := job.spec.placement.labels.get(WORKLOAD))
        }
        nodes = self._cluster.node_table.nodes.values() if workload_of_job else ()
        connected_workloads = {
            node_entry.report.labels.get(WORKLOAD)
            for node_entry in nodes
            if node_entry.connected and node_entry.report is not None
        }
        self._empty_since = {
            name: self._empty_since.get(name, now)
            for name, workload in workload_of_job.items()
            if workload not in connected_workloads
        }
        return [name for name, since in self._empty_since.items() if now - since >= DELETED_AFTER_S]
