"""Connects the cluster's components and turns node reports into events.

`Cluster` adds write operations to `ClusterState`. The scheduler and the orphan check only read the state and return
what should happen; this module applies their results through the event pipeline and the dispatcher.
Everything runs on one thread and never blocks.
"""

import contextlib
import time
from collections.abc import Callable

from structlog.typing import FilteringBoundLogger

from zrun.coordinator.cluster import orphans
from zrun.coordinator.cluster.dispatcher import Dispatcher
from zrun.coordinator.cluster.isolation import JobErrorGuard
from zrun.coordinator.cluster.pipeline import Appender, EventPipeline
from zrun.coordinator.cluster.scheduler import Scheduler, gone_event
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.jobs.saved_state import SavedState
from zrun.coordinator.jobs.write_queue import WriteQueue
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Entry
from zrun.coordinator.nodes import eligibility
from zrun.coordinator.nodes.checks import NodeChecks
from zrun.coordinator.nodes.orders import Link, PeerKeys
from zrun.coordinator.nodes.reports import VERIFY_EVERY_S, Assignment, derive_events
from zrun.coordinator.nodes.table import NodeEntry
from zrun.decisions.events import CoordinatorStarted, NodeGone, NodeHeard, ProgressVerified, Waits
from zrun.decisions.job.membership.nodes import DEAD, occupied_nodes
from zrun.decisions.policy import CURRENT_POLICY
from zrun.decisions.scheduling.allocation import JobAllocation
from zrun.wire.beats import pack
from zrun.wire.frames import decode_beat
from zrun.wire.report import Examined, NodeReport


class Cluster(ClusterState):
    """The entry point for everything that changes jobs or nodes. Code that only reads takes a `ClusterState`."""

    def __init__(
        self,
        journal: Appender,
        file_writer: FileWriter,
        clock: MachineClock,
        silence: SilenceClock,
        log: FilteringBoundLogger,
        peer_keys: PeerKeys | None = None,
        *,
        counted: bool = True,
    ) -> None:
        super().__init__(clock, silence, log, peer_keys)
        self.file_writer = file_writer
        self.write_queue = WriteQueue()
        self.scheduler = Scheduler(self, counted=counted)
        self.wall: Callable[[], float] = time.time
        self.on_examined: Callable[[str, Examined], None] = lambda _node, _result: None
        self.node_checks = NodeChecks(self)
        self._moved: dict[str, NodeEntry] = {}
        """Job -> a node that has sent a heartbeat for it since the last `check_progress`."""
        self._progress_errors = JobErrorGuard(log, "progress check failed")

        dispatcher = Dispatcher(self)
        self.send_order = dispatcher.send_order
        self.acknowledge = dispatcher.acknowledge

        self.pipeline = EventPipeline(self, journal, file_writer, self.write_queue, dispatcher, self.scheduler)
        self.emit = self.pipeline.emit
        self.replay = self.pipeline.replay
        self.committed = self.pipeline.committed
        self.until_committed = self.pipeline.until_committed
        self.journal_trouble = self.pipeline.journal_trouble

    # --- startup

    def restore(self, n: int, saved_state: SavedState) -> None:
        """Restore a job from its saved state at event `n`; its earlier events are not replayed."""
        number, at, wall = saved_state.opened
        entry = Entry(number, saved_state.submitted.job, at, wall, saved_state.submitted)
        job = self.environments.open(entry, self.file_writer, self.table, self.clock, saved_state)
        job.restored_n = job.decided = n
        self.jobs[job.id] = job
        self.update_live(job)

    def rebuilt(self, last_n: int) -> None:
        """Finish the replay: sort jobs by submission and rebuild the order book."""
        self.pipeline.committed_n = self.pipeline.last_n = last_n
        self.jobs = dict(sorted(self.jobs.items(), key=lambda pair: pair[1].opened))
        self.live = {name: job for name, job in self.jobs.items() if name in self.live}
        self.book.rebuild(
            (member.name, member.order_boot, job.id, member.order)
            for job in self.jobs.values()
            for member in job.state.nodes.values()
        )

    def begin(self) -> None:
        """Start after the replay: give known nodes time to reconnect, and journal CoordinatorStarted."""
        for job in self.jobs.values():
            job.offers = occupied_nodes(job.state) if job.id in self.live else {}
            for name in job.offers:
                self.shares.setdefault(name, set()).add(job.id)
            for name, member in job.state.nodes.items():
                if member.boot and not member.gone:
                    seen = NodeEntry(name, member.boot, heard=self.silence.now, came=self.clock.now())
                    seen.connected, seen.closed = False, self.silence.now
                    self.table.nodes[name] = seen
                if job.state.over:
                    self.book.withdraw(name, job.id)  # a node that still has the job will report it
            job.views.restore_from_verdict(job.run_files.read_verdict())
            if not (job.state.over and job.run_files.removed):
                job.run_files.write_verdict()
        self.emit(None, CoordinatorStarted(CURRENT_POLICY))

    # --- node reports

    def report(self, link: Link, report: NodeReport) -> None:
        """Turn a full report into events, and reply with an order or acknowledgement if one is due."""
        link.reports += 1
        seen = self.table.take(self.environments.redacted(report), self.silence.now, self.clock.now())
        if seen is None:
            return
        self._check_health(seen, report.at)
        first = link.reports == 1
        for name in report.jobs.keys() - self.live.keys() if first else ():
            self._release_again(name, seen)
        if self.book.on_report(seen.node, seen.boot, report.order_serial, set(report.jobs)) or first:
            self.scheduler.touch()
        self._end_orphans(seen)
        self.emit_node_events(seen)
        self.schedule()
        if first:
            self.send_order(seen.node)
        elif self.book.owes_ack(seen.node, self.clock.now()):
            self.acknowledge(seen.node)

    def beat(self, link: Link, packed: bytes) -> None:
        """Handle a report in which only the heartbeat part changed.

        This is the hot path. `check_progress` evaluates the rows when that is due.
        """
        decoded = decode_beat(packed)
        beat = self.environments.redacted_beat(decoded)
        if beat is not decoded:
            packed = pack(beat)
        now = self.clock.now()
        seen = self.table.take_beat(link.node, beat.serial, packed, self.silence.now, now)
        if seen is None:
            return
        link.reports += 1
        if not eligibility.is_clock_synced(seen, beat.at, self.wall()):
            self._check_health(seen, beat.at)
        for name in beat.jobs:
            self._moved[name] = seen
        if self.book.owes_ack(link.node, now):
            self.acknowledge(link.node)

    def check_progress(self) -> None:
        """Process the heartbeats received since the last call, once per job."""
        moved, self._moved = self._moved, {}
        for name, seen in moved.items():
            with self._progress_errors.job(name):
                source = self._node_to_inspect(name, seen)
                # A node that has reconnected but not reported yet would wrongly look idle.
                if source is not None and source.serial and self.table.nodes.get(source.node) is source:
                    self.emit_node_events(source)
                    self.schedule()
                elif name in self.jobs:
                    self.changed(name)

    def record_progress(self, job: JobRecord) -> None:
        """Journal the current progress before a node's rows are lost; it is otherwise journaled only periodically."""
        current, now = job.state.current, self.clock.now()
        if current is None or current.down or not job.journaled.may_scan_rows(len(current.nodes), now):
            return
        job.journaled.looked_at = now
        done = self.table.completed(job.id, current.number, current.nodes)
        if done and job.journaled.verified < (current.number, done):
            self.emit(job.id, ProgressVerified(current.number, done))

    def _node_to_inspect(self, name: str, seen: NodeEntry) -> NodeEntry | None:
        """Pick a node whose rows may show that the attempt started, its progress, or why a rank failed."""
        job = self.live.get(name)
        current = job.state.current if job is not None else None
        if job is None or current is None:
            return None
        summary, now = job.journaled, self.clock.now()
        if summary.rolled != current.number:
            # Skip nodes lost since: processing their last report again would bring them back.
            here = (node for node, attempt in summary.failures if attempt == current.number and node in summary.heard)
            if (failed := next(here, None)) is not None:
                return self.table.nodes.get(failed)
        due = summary.started != current.number or now - summary.verified_at >= VERIFY_EVERY_S
        return seen if due and summary.may_scan_rows(len(current.assignments), now) else None

    def _end_orphans(self, seen: NodeEntry) -> None:
        for job, order in orphans.stop_orders(seen, self.jobs):
            if len(self.book.nodes[seen.node].jobs) >= orphans.MAX_ORDERS_PER_NODE:
                return
            if self.book.give(seen.node, seen.boot, job, order):
                if order.ending is not None:
                    self.log.warning("stopping orphan job", job=job, node=seen.node, why=orphans.WHY)
                self.send_order(seen.node)

    def _check_health(self, seen: NodeEntry, at: float) -> None:
        unfit = eligibility.check_health(seen, at, self.wall(), self.silence.now)
        if unfit != seen.unfit:
            seen.unfit = unfit
            self.log.info("node checked", node=seen.node, why=seen.unfit or "healthy again")
            self.scheduler.touch()

    def _release_again(self, name: str, seen: NodeEntry) -> None:
        """Repeat the release order for a job that finished before this process started but is still on the node."""
        member = self.jobs[name].state.nodes.get(seen.node) if name in self.jobs else None
        if member is not None and member.order is not None and member.order.release:
            self.book.give(seen.node, seen.boot, name, member.order)

    def emit_node_events(self, seen: NodeEntry) -> None:
        """Emit the events that the node's latest report implies, for every job associated with the node."""
        reported = seen.report.jobs if seen.report is not None else {}
        for name in sorted(self.shares.get(seen.node, set()) | reported.keys()):
            if name in self.jobs:
                self.emit_job_events(self.jobs[name], seen)
            if name in reported and name in self.jobs:
                self.changed(name)

    def emit_job_events(self, job: JobRecord, seen: NodeEntry) -> None:
        """Emit the events that the node's latest report implies for one job.

        An agent keeps reporting a job until it is released. If the node is no longer allocated to that job, NodeHeard
        is suppressed: the job would see an idle node and start there, although another job may own it.
        """
        if seen.report is None:
            return  # known only from the journal; its agent may be gone, or still be running the job
        current, devices = job.state.current, job.offers.get(seen.node)
        assignment = Assignment(current.number, current.nodes, devices) if current else Assignment(0, (), devices)
        job_report = seen.job(job.id)
        taken = seen.node not in job.offers and (job_report is None or job_report.doing in DEAD)
        for event in derive_events(job.id, job.journaled, seen, self.table, assignment, self.clock.now()):
            if job.state.over if not isinstance(event, NodeHeard) else taken and not job.state.over:
                continue
            self.emit(job.id, event)

    # --- allocation

    def schedule(self) -> None:
        """Run the scheduler if it is due, and apply its allocations."""
        with contextlib.closing(self.scheduler.rounds()) as rounds:
            for allocations in rounds:
                self._apply_allocations(allocations)

    def _apply_allocations(self, found: dict[str, JobAllocation]) -> None:
        """Apply all revocations first, so that no job starts on a node that another job still considers its own."""
        live = [(self.live[job], allocated) for job, allocated in found.items() if job in self.live]
        for job, allocated in live:
            for node in job.offers.keys() - allocated.nodes.keys():
                self.revoke_node(job, node)
        for job, allocated in live:
            new = [
                node
                for node, devices in allocated.nodes.items()
                if node not in job.offers or job.offers[node] != devices
            ]
            for node in new:
                job.offers[node] = allocated.nodes[node]
                self.shares.setdefault(node, set()).add(job.id)
            if allocated.why != job.journaled.waits:
                self.emit(job.id, Waits(allocated.why))
            for node in new:
                if node in self.table.nodes:
                    self.emit_job_events(job, self.table.nodes[node])

    def revoke_node(self, job: JobRecord, node: str) -> None:
        """Revoke the job's allocation of this node."""
        del job.offers[node]
        self.shares[node].discard(job.id)
        heard = job.journaled.heard.get(node)
        if heard is not None:
            seen = self.table.nodes.get(node)
            why = self.closed(seen) if seen is not None else ""
            self.emit(job.id, gone_event(seen, node, heard.boot, why or "another job needs it"))

    def revoke_all_nodes(self, job: JobRecord) -> None:
        """Revoke a finished job's nodes before it resumes; another job may now own them."""
        for node, member in job.state.nodes.items():
            if member.boot and not member.gone:
                self.emit(job.id, NodeGone(node, member.boot, "not yet reallocated to this job"))
        job.offers.clear()
