"""The jobs and nodes that the coordinator knows, and queries over them. Nothing here journals or sends."""

import math
from collections.abc import Callable

from structlog.typing import FilteringBoundLogger

from zrun.coordinator.cluster import orphans
from zrun.coordinator.cluster.evicted import SUBMISSION_ORDER, EvictedJob, EvictedJobs
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.record import EnvironmentStore, JobRecord
from zrun.coordinator.jobs.saved_state import SavedState
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Entry
from zrun.coordinator.nodes import eligibility
from zrun.coordinator.nodes.orders import Link, OrderBook, PeerKeys
from zrun.coordinator.nodes.table import NodeEntry, NodeTable
from zrun.decisions.scheduling.node_quarantine import NodeRegistry
from zrun.decisions.views.schema import JobStatus


class ClusterState:
    """The part of `Cluster` for code that only reads. Such code must not modify the objects that it holds.

    `node_table` has what each node has reported, and `order_book` what each has been ordered. `node_registry` has the
    journaled join tokens, faults, quarantines and drained nodes.
    """

    def __init__(
        self,
        file_writer: FileWriter,
        clock: MachineClock,
        silence: SilenceClock,
        log: FilteringBoundLogger,
        peer_keys: PeerKeys | None,
    ) -> None:
        self.file_writer = file_writer
        self.clock = clock
        self.silence_clock = silence
        """Times the nodes' silence. Unlike `clock`, it hardly advances while the coordinator itself is stalled."""
        self.log = log
        self.environments = EnvironmentStore(log)
        self.jobs: dict[str, JobRecord] = {}
        """The working set, in the order of submission. All other jobs are in `evicted`."""
        self.evicted = EvictedJobs()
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

    def evict(self, job: JobRecord) -> None:
        """Move a finished job out of the working set, until `find` is asked for it."""
        self.evicted.add(job)
        self.forget(job.id)

    def restore(self, n: int, saved_state: SavedState) -> JobRecord:
        """Add a job to the end of the working set, from its saved state at event `n`."""
        # Recreate the journal entry of the job's submission, from which `environments.open` builds its record.
        number, at, wall = saved_state.opened
        entry = Entry(number, saved_state.submitted.job, at, wall, saved_state.submitted)
        job = self.environments.open(entry, self.file_writer, self.node_table, self.clock, saved_state)
        job.restored_event_number = job.last_event_number = n
        self.jobs[job.id] = job
        self.update_live(job)
        return job

    def sort_jobs(self) -> None:
        self.jobs = dict(sorted(self.jobs.items(), key=lambda pair: pair[1].submission_stamp))

    def forget(self, name: str) -> None:
        """Drop the record of a finished job that every node has released."""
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
        """Look a job up by id, then by name (the newest), then by unique id prefix. An evicted job is restored."""
        candidates = self.candidates(name)
        if not name or len(candidates) != 1:
            return None
        job = self._restore_evicted(candidates[0]) if isinstance(candidates[0], EvictedJob) else candidates[0]
        job.found_at = self.clock.now()
        return job

    def candidates(self, name: str) -> list[JobRecord | EvictedJob]:
        """Return the job with this id, or else the newest of this name, or else all whose ids begin so."""
        if job := self.jobs.get(name) or self.evicted.by_id.get(name):
            return [job]
        if named := self.named(name):
            return named[-1:]
        jobs: list[JobRecord | EvictedJob] = [*self.jobs.values(), *self.evicted.by_id.values()]
        return sorted((job for job in jobs if job.id.startswith(name)), key=SUBMISSION_ORDER)

    def named(self, name: str) -> list[JobRecord | EvictedJob]:
        """Return the jobs of this name, oldest first."""
        records = (job for job in self.jobs.values() if job.spec.name == name)
        return sorted([*records, *self.evicted.by_name.get(name, ())], key=SUBMISSION_ORDER)

    def _restore_evicted(self, evicted: EvictedJob) -> JobRecord:
        """Bring a job back as a restart of the coordinator would. So a resume must supply its secrets again."""
        job = self.restore(evicted.last_event_number, evicted.saved_state())
        self.evicted.remove(evicted)
        self.sort_jobs()
        job.views.restore_from_verdict(job.run_files.read_verdict())
        job.views.restore_standstills()
        self.on_job_changed(job.id)
        return job

    def status(self, name: str) -> JobStatus | None:
        """Return the status of the job with this id, or None if it was evicted."""
        return self.jobs[name].views.status() if name in self.jobs else None

    def next_deadline(self) -> float:
        return min((job.machine.deadline() for job in self.unfinished_jobs.values()), default=math.inf)
