"""The jobs and nodes that the coordinator knows, and queries over them. Nothing here journals or sends."""

import math
from collections.abc import Callable

from structlog.typing import FilteringBoundLogger

from zrun.coordinator.cluster import orphans
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.record import EnvironmentStore, JobRecord
from zrun.coordinator.nodes import eligibility
from zrun.coordinator.nodes.orders import Link, OrderBook, PeerKeys
from zrun.coordinator.nodes.table import NodeEntry, NodeTable
from zrun.decisions.scheduling.node_quarantine import NodeRegistry
from zrun.decisions.views.schema import JobStatus


class ClusterState:
    """The part of `Cluster` for code that only reads. Such code must not modify the objects that it holds.

    `node_table` has what each node has reported, and `order_book` what each has been ordered. `node_registry` has the
    journaled join tokens, faults and quarantines.
    """

    def __init__(
        self, clock: MachineClock, silence: SilenceClock, log: FilteringBoundLogger, peer_keys: PeerKeys | None
    ) -> None:
        self.clock = clock
        self.silence_clock = silence
        """Times the nodes' silence. Unlike `clock`, it hardly advances while the coordinator itself is stalled."""
        self.log = log
        self.environments = EnvironmentStore(log)
        self.jobs: dict[str, JobRecord] = {}
        self.unfinished_jobs: dict[str, JobRecord] = {}
        self.jobs_by_node: dict[str, set[str]] = {}
        """Node -> jobs that may use it."""
        self.node_table = NodeTable()
        self.order_book = OrderBook(peer_keys)
        self.agent_links: dict[str, Link] = {}
        self.node_registry = NodeRegistry()
        self.on_job_changed: Callable[[str], None] = lambda _job: None
        """Called with the id of a job whose visible status changed."""
        self.on_forgotten: list[Callable[[str], None]] = []
        """Callbacks that receive the id of a job evicted from memory."""

    def forget(self, name: str) -> None:
        """Evict a finished job that every node has released."""
        del self.jobs[name]
        self.environments.forget(name)
        for node_entry in self.node_table.nodes.values():
            node_entry.forget(name)
        for callback in self.on_forgotten:
            callback(name)

    def update_live(self, job: JobRecord) -> None:
        """Keep `unfinished_jobs` and `jobs_by_node` consistent with the job's state."""
        if not job.state.has_ended:
            self.unfinished_jobs.setdefault(job.id, job)
        elif self.unfinished_jobs.pop(job.id, None) is not None:
            for node in job.allocated_nodes:
                self.jobs_by_node[node].discard(job.id)

    def why_node_unavailable(self, node_entry: NodeEntry) -> str:
        """Return why no job may start on this node, or an empty string."""
        reason = eligibility.unavailable_reason(
            node_entry, self.node_registry, self.clock.now(), self.silence_clock.now
        )
        return reason or orphans.blocking_reason(node_entry, self.jobs)

    def find(self, name: str) -> JobRecord | None:
        """Look a job up by id, then by name (the newest), then by unique id prefix."""
        if name in self.jobs:
            return self.jobs[name]
        named = [job for job in self.jobs.values() if job.spec.name == name]
        if named:
            return named[-1]
        matches = [job for job in self.jobs.values() if name and job.id.startswith(name)]
        return matches[0] if len(matches) == 1 else None

    def status(self, name: str) -> JobStatus | None:
        """Return the status of the job with this id, or None if it was evicted."""
        return self.jobs[name].views.status() if name in self.jobs else None

    def next_deadline(self) -> float:
        return min((job.machine.deadline() for job in self.unfinished_jobs.values()), default=math.inf)
