"""Decides which nodes each job may use.

It describes each job as a ResourceRequest and each node as a NodeCapacity, and leaves the choice to the pure function
`allocate`. It runs only after a relevant change, and is rate-limited in large clusters. The caller applies the results.
"""

import time
from collections.abc import Generator
from dataclasses import replace
from typing import Final

from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.conditions import Condition, find_fault, known_nodes
from zrun.coordinator.nodes.eligibility import absence_reason
from zrun.coordinator.nodes.table import NodeEntry
from zrun.core.strings.formatting import format_list
from zrun.decisions.events import NodeGone
from zrun.decisions.job.membership import relocation
from zrun.decisions.job.membership.drain import replacements_wanted
from zrun.decisions.job.membership.nodes import DEAD, is_member, occupied_nodes, unusable_nodes
from zrun.decisions.job.membership.placement import HOST, check_placement
from zrun.decisions.job.membership.silence import RECONNECT_S
from zrun.decisions.job.membership.size import required_nodes
from zrun.decisions.job.relaunch import find_missing_nodes
from zrun.decisions.scheduling.allocation import UNREACHABLE, JobAllocation, ResourceRequest, allocate
from zrun.decisions.scheduling.capacity import WHOLE_NODE, Devices, NodeCapacity
from zrun.decisions.transitions import Stage

NEEDS_NODES: Final = frozenset({Stage.WAITING, Stage.RETRYING})
RETURN_S: Final = 1.0
"""A node that reconnects within this time is not reported as gone."""
PAUSE_FACTOR: Final = 9.0
"""Pause between runs in a large cluster, as a multiple of the last run's duration."""
LARGE_CLUSTER_NODES: Final = 100
MAX_ROUNDS: Final = 10


class Scheduler:
    """Recomputes the allocation in `allocation_rounds`, after each call of `mark_outdated`.

    Pass `counted=True` if several jobs share the nodes, so that the GPUs and memory of each must be counted. Otherwise
    the coordinator is *embedded* in a single job, which takes whole nodes.
    """

    def __init__(self, cluster: ClusterState, *, counted: bool) -> None:
        self._cluster = cluster
        self.is_multi_job = counted
        self._is_outdated = False
        self._is_allocating = False
        self._paused_until = 0.0

    def mark_outdated(self) -> None:
        self._is_outdated = True

    def allocation_rounds(self) -> Generator[dict[str, JobAllocation], None, None]:
        """Yield allocations by job until nothing changes.

        Apply each before requesting the next: doing so may free other nodes and trigger another round.
        """
        began = time.monotonic()
        # Applying an allocation can lead to a nested call, whose work the outer call's next round does.
        if self._is_allocating or not self._is_outdated or began < self._paused_until:
            return

        self._is_allocating = True
        try:
            for _ in range(MAX_ROUNDS):
                if not self._is_outdated:
                    break
                self._is_outdated = False
                # Restarting jobs go first: their nodes hold their caches and snapshots.
                jobs = sorted(
                    self._cluster.unfinished_jobs.values(), key=lambda job: job.state.stage is not Stage.RETRYING
                )
                requests = [self._request_of(job) for job in jobs]
                if any(_needs_allocation(request) for request in requests):
                    yield self._allocate(requests)
        finally:
            self._is_allocating = False
            now = time.monotonic()
            is_large = len(self._cluster.node_table.nodes) > LARGE_CLUSTER_NODES
            self._paused_until = now + PAUSE_FACTOR * (now - began) if is_large else 0.0

    def _allocate(self, requests: list[ResourceRequest]) -> dict[str, JobAllocation]:
        capacities = self._capacities()
        all_requests = [*self._requests_of_finished_jobs(), *requests]
        if not self.is_multi_job:  # the job itself knows all its nodes, and says which it lacks
            return allocate(capacities, all_requests)

        nodes = known_nodes(self._cluster)
        absent_nodes = sorted(nodes - {capacity.node for capacity in capacities})
        allocations = allocate(capacities, all_requests, absent_nodes)
        for request in requests:
            if request.is_waiting_for_nodes and (unknown := self._describe_unknown_nodes(request, nodes)):
                allocation = allocations[request.job]
                allocations[request.job] = replace(allocation, why="; ".join(filter(None, [unknown, allocation.why])))
        return allocations

    def _describe_unknown_nodes(self, request: ResourceRequest, nodes: set[str]) -> str:
        """Say so if the job needs other nodes than these, which the cluster knows."""
        if hosts := self._cluster.unfinished_jobs[request.job].spec.placement.hosts:
            entries = self._cluster.node_table.nodes.values()
            labelled_hosts = {entry.report.labels.get(HOST) for entry in entries if entry.report is not None}
            missing = [host for host in hosts if host not in nodes and host not in labelled_hosts]
            if len(hosts) - len(missing) < request.min_nodes and missing:
                return f"no agent has joined from {format_list(missing, 3)}"
        if not 0 < len(nodes) < request.min_nodes:
            return ""
        return f"the cluster has only {len(nodes)} node{'s' if len(nodes) > 1 else ''}"

    def _request_of(self, job: JobRecord) -> ResourceRequest:
        """Describe what the job has and wants."""
        spec = job.spec
        state = job.state
        nodes_in_use = occupied_nodes(state)

        return ResourceRequest(
            job=job.id,
            need=spec.resources if self.is_multi_job else WHOLE_NODE,
            # The job's checkpoint or its data stream may dictate how many nodes the next attempt needs.
            min_nodes=required_nodes(state) or spec.nodes_min,
            max_nodes=max(spec.nodes_min, spec.nodes_max),
            is_waiting_for_nodes=state.stage in NEEDS_NODES,
            nodes_in_use=nodes_in_use,  # it keeps these, because it may have processes there
            offered_nodes=job.allocated_nodes,
            # A new launch gives up the previous one's nodes only once it has others, so it must be offered those.
            spares=max(spec.placement.spares, replacements_wanted(state), len(find_missing_nodes(state))),
            exclusion_reason=lambda node: self._exclusion_reason(job, node),
            nodes_to_replace=unusable_nodes(state, nodes_in_use),
        )

    def _exclusion_reason(self, job: JobRecord, node: str) -> str:
        """Return why this job cannot use the node, or an empty string."""
        node_entry = self._cluster.node_table.nodes.get(node)
        if node_entry is None:  # it had gone before this coordinator started, so only its absence is known
            return ""
        member = job.state.nodes.get(node)
        # The job's complaints about a node hold only until its agent restarts, which changes `boot`.
        if member is not None and member.unfit and member.boot == node_entry.boot:
            return f"could not start this job: {member.unfit}"
        if member is not None and member.excluded and member.boot == node_entry.boot:
            return f"is excluded: {member.excluded}"

        # A drained node serves only the restarts of a job that was running there. A resume counts as a new job.
        is_own_node = job.state.stage is not Stage.WAITING and is_member(job.state, node)
        if node in self._cluster.node_registry.drained and not is_own_node:
            return "is drained"

        # An embedded job has no other nodes to wait for, so it may start even on a node that is in quarantine. But
        # while it runs, it must not add such a node.
        is_running_embedded = not self.is_multi_job and job.state.stage not in NEEDS_NODES
        if is_running_embedded and (
            quarantine_reason := self._cluster.node_registry.quarantine_reason(node, self._cluster.clock.now())
        ):
            return quarantine_reason
        ruled_out = check_placement(node, node_entry.report, job.spec) if node_entry.report is not None else ""
        return ruled_out or relocation.find_obstacle(job.state, node, node_entry.boot)

    def _requests_of_finished_jobs(self) -> list[ResourceRequest]:
        """Return requests for finished jobs that still have processes on some node."""
        cluster = self._cluster
        nodes_by_job: dict[str, dict[str, Devices]] = {}
        for name, node_entry in cluster.node_table.nodes.items():
            if node_entry.report is None:
                continue
            for job, job_report in node_entry.report.jobs.items():
                is_finished = job not in cluster.unfinished_jobs and job in cluster.jobs
                if is_finished and job_report.doing not in DEAD:
                    nodes_by_job.setdefault(job, {})[name] = cluster.jobs[job].allocated_nodes.get(name)

        # Such a request asks for 0 to 0 nodes. It only keeps other jobs off the resources that are still in use.
        return [
            ResourceRequest(job, cluster.jobs[job].spec.resources, 0, 0, is_waiting_for_nodes=False, nodes_in_use=nodes)
            for job, nodes in nodes_by_job.items()
        ]

    def _capacities(self) -> list[NodeCapacity]:
        return [
            self._capacity(node_entry)
            for node_entry in self._cluster.node_table.nodes.values()
            if self._is_present(node_entry)
        ]

    def _is_present(self, node_entry: NodeEntry) -> bool:
        """Return whether the node is connected or expected back."""
        disconnected_at = node_entry.disconnected_at
        # Unlike `clock`, the silence clock leaves out the coordinator's own stalls, in which no node could reconnect.
        away_s = 0.0 if disconnected_at is None else self._cluster.silence_clock.now - disconnected_at
        if node_entry.report is None:  # the coordinator has restarted, after which agents take longer to reconnect
            return away_s < RECONNECT_S
        return away_s < RETURN_S

    def _capacity(self, node_entry: NodeEntry) -> NodeCapacity:
        """Describe what the node offers, or why no job may start there."""
        if node_entry.report is None:
            return NodeCapacity(
                node_entry.node,
                unavailable_reason="has not reported since the coordinator started",
                is_expected_back=True,
            )
        if not self.is_multi_job:  # the job takes the whole node, so the amounts do not matter
            absence = absence_reason(node_entry, self._cluster.silence_clock.now)
            return NodeCapacity(node_entry.node, unavailable_reason=absence and f"is unavailable: {absence}")
        vitals = node_entry.vitals
        return NodeCapacity(
            node_entry.node,
            vitals.gpus,
            vitals.memory_bytes,
            vitals.shm_bytes,
            self._describe_obstacle(node_entry),
        )

    def _describe_obstacle(self, node_entry: NodeEntry) -> str:
        """Say why no job may start on the node, in words that follow its name, or return ""."""
        if not self._cluster.why_node_unavailable(node_entry):
            return ""  # this includes a node that has only just disconnected, and may be back at once
        condition, reason = find_fault(self._cluster, node_entry.node)
        if condition is Condition.UNREACHABLE:
            return UNREACHABLE
        if condition is Condition.LEAVING:
            return "is shutting down"
        return f"is {reason}" if condition is Condition.QUARANTINED else f"is closed: {reason}"


def _needs_allocation(request: ResourceRequest) -> bool:
    """Return whether the job can use more nodes, or occupies one that is not allocated to it.

    A job occupies an unallocated node when a lost node comes back and reports its old attempt. The node must then be
    allocated again, or the job would never learn that those workers are gone.
    """
    wanted = request.max_nodes + request.spares + len(request.nodes_to_replace)
    return (
        request.is_waiting_for_nodes
        or len(request.nodes_in_use) < wanted
        or not request.nodes_in_use.keys() <= request.offered_nodes.keys()
    )


def gone_event(node_entry: NodeEntry | None, node: str, boot: str, why: str) -> NodeGone:
    """Build the event for a node that a job may no longer use."""
    if node_entry is not None and node_entry.disconnected_at is not None:
        why = node_entry.disconnect_reason or "its connection ended"
    return NodeGone(node, boot, why)
