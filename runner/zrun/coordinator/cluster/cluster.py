"""Connects the cluster's components and turns node reports into events.

An agent reports its whole state, while a job's state machine takes events. So `Cluster.report` emits an event for each
fact that is new, such as a rank's exit. The pipeline journals that event, passes it to the job's `JobMachine`, and
carries out the resulting actions. Everything runs on one thread and never blocks.
"""

import contextlib
import time
from collections.abc import Callable

from structlog.typing import FilteringBoundLogger

from zrun.coordinator.cluster import orphans
from zrun.coordinator.cluster.dispatcher import Dispatcher
from zrun.coordinator.cluster.pipeline import Appender, EventPipeline
from zrun.coordinator.cluster.progress import ProgressChecks
from zrun.coordinator.cluster.scheduler import Scheduler, gone_event
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.jobs.write_queue import WriteQueue
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.nodes import eligibility
from zrun.coordinator.nodes.checks import NodeChecks
from zrun.coordinator.nodes.event_summary import Assignment
from zrun.coordinator.nodes.file_checks import FileChecks
from zrun.coordinator.nodes.orders import Link, PeerKeys
from zrun.coordinator.nodes.reports import derive_events
from zrun.coordinator.nodes.table import NodeEntry
from zrun.decisions.events import NodeDrained, NodeGone, NodeHeard, Waits
from zrun.decisions.job.membership.nodes import DEAD
from zrun.decisions.scheduling.allocation import JobAllocation
from zrun.wire.beats import pack
from zrun.wire.frames import decode_beat
from zrun.wire.report import Examined, NodeReport


class Cluster(ClusterState):
    """The entry point for everything that changes jobs or nodes. Code that only reads takes a `ClusterState`.

    That base class has the data: the `jobs`, the nodes' latest reports in `node_table`, and their orders in
    `order_book`. `clock` gives the time of the jobs' events. `silence_clock` measures how long a node has been silent,
    and leaves out this process's own stalls, during which it could hear nobody.

    With `counted`, several jobs share the nodes by their resource requests. Otherwise a single job takes them all.
    """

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
        super().__init__(file_writer, clock, silence, log, peer_keys)
        self.write_queue = WriteQueue()
        self.scheduler = Scheduler(self, counted=counted)
        self.wall_clock: Callable[[], float] = time.time
        self.on_examined: Callable[[str, Examined], None] = lambda _node, _result: None
        """Receives each agent's answer to a request for diagnostics. api/diagnostics.py sets it."""
        self.node_checks = NodeChecks(self)
        self.file_checks = FileChecks(self)

        dispatcher = Dispatcher(self)
        self.send_order = dispatcher.send_order
        self.acknowledge = dispatcher.acknowledge

        self.pipeline = EventPipeline(self, journal, file_writer, self.write_queue, dispatcher, self.scheduler)
        self.emit = self.pipeline.emit
        self.replay = self.pipeline.replay
        self.handle_commit = self.pipeline.handle_commit
        self.until_committed = self.pipeline.until_committed
        self.set_journal_error = self.pipeline.set_journal_error

        self._progress = ProgressChecks(self, self._inspect_node, self.emit)
        self.check_progress = self._progress.check
        self.record_progress = self._progress.record

    # --- node reports

    def report(self, link: Link, report: NodeReport) -> None:
        """Turn a full report into events, and reply with an order or acknowledgement if one is due."""
        link.report_count += 1
        node_entry = self.node_table.take(
            self.environments.redacted_report(report), self.silence_clock.now, self.clock.now()
        )
        if node_entry is None:
            return  # the report is stale, or comes from an earlier start of the agent
        is_new_connection = link.report_count == 1

        self._check_health(node_entry, report.at)
        self._reconcile_orders(node_entry, report, is_new_connection=is_new_connection)
        self.emit_node_events(node_entry)
        self.schedule()
        self._answer(node_entry, is_new_connection=is_new_connection)

    def _check_health(self, node_entry: NodeEntry, at: float) -> None:
        """Update the node's health problem. `at` is the time on the node's clock, which may be skewed."""
        problem = eligibility.check_health(node_entry, at, self.wall_clock(), self.silence_clock.now)
        if problem != node_entry.health_problem:
            node_entry.health_problem = problem
            self.log.info("node checked", node=node_entry.node, why=node_entry.health_problem or "healthy again")
            self.scheduler.mark_outdated()

    def _reconcile_orders(self, node_entry: NodeEntry, report: NodeReport, *, is_new_connection: bool) -> None:
        """Compare the jobs that the node has with those that it should have."""
        if is_new_connection:
            # The node may still hold jobs that have finished while it was disconnected.
            for name in report.jobs.keys() - self.unfinished_jobs.keys():
                self._release_again(name, node_entry)

        orders_changed = self.order_book.on_report(
            node_entry.node, node_entry.boot, report.order_serial, set(report.jobs)
        )
        if orders_changed or is_new_connection:
            self.scheduler.mark_outdated()
        self._end_orphans(node_entry)

    def _release_again(self, name: str, node_entry: NodeEntry) -> None:
        """Tell the node again to forget a finished job. An earlier coordinator's order may never have arrived."""
        if name not in self.jobs:
            return
        member = self.jobs[name].state.nodes.get(node_entry.node)
        if member is not None and member.order is not None and member.order.release:
            self.order_book.set_order(node_entry.node, node_entry.boot, name, member.order)

    def _end_orphans(self, node_entry: NodeEntry) -> None:
        """Stop the jobs that the node runs although this coordinator does not know them."""
        for job, order in orphans.stop_orders(node_entry, self.jobs):
            # A faulty agent could report any number of jobs. Those beyond the limit get no order for now.
            if len(self.order_book.nodes[node_entry.node].jobs) >= orphans.MAX_ORDERS_PER_NODE:
                return
            if self.order_book.set_order(node_entry.node, node_entry.boot, job, order):
                if order.ending is not None:
                    self.log.warning("stopping orphan job", job=job, node=node_entry.node, why=orphans.WHY)
                self.send_order(node_entry.node)

    def _answer(self, node_entry: NodeEntry, *, is_new_connection: bool) -> None:
        """Send the agent its order, or an acknowledgement that renews its lease."""
        if is_new_connection:  # an order may have been lost with the previous connection
            self.send_order(node_entry.node)
        elif self.order_book.owes_ack(node_entry.node, self.clock.now()):
            self.acknowledge(node_entry.node)

    def handle_beat(self, link: Link, packed: bytes) -> None:
        """Handle a report in which only the heartbeat part changed.

        This is the hot path. `check_progress` evaluates the heartbeats when that is due.
        """
        decoded = decode_beat(packed)
        beat = self.environments.redacted_beat(decoded)
        # The table stores the packed form. Pack again only if the job has secrets, which were just removed.
        if beat is not decoded:
            packed = pack(beat)

        now = self.clock.now()
        node_entry = self.node_table.take_beat(link.node, beat.serial, packed, self.silence_clock.now, now)
        if node_entry is None:
            # The beat is stale, or no full report has come before it.
            return
        link.report_count += 1
        node_entry.date_report(beat.at)

        # Of the node's health, a beat can change only the skew of its clock.
        if not eligibility.is_clock_synced(node_entry, beat.at, self.wall_clock()):
            self._check_health(node_entry, beat.at)
        for name in beat.jobs:
            self._progress.heartbeat_sender_by_job[name] = node_entry
        if self.order_book.owes_ack(link.node, now):
            self.acknowledge(link.node)

    # --- events

    def _inspect_node(self, node_entry: NodeEntry) -> None:
        self.emit_node_events(node_entry)
        self.schedule()

    def emit_node_events(self, node_entry: NodeEntry) -> None:
        """Emit the events that the node's latest report implies, for every job associated with the node."""
        reported = node_entry.report.jobs if node_entry.report is not None else {}
        # A node may be allocated to a job that it does not report yet, or still report one that has lost it.
        for name in sorted(self.jobs_by_node.get(node_entry.node, set()) | reported.keys()):
            if name in self.jobs:
                self.emit_job_events(self.jobs[name], node_entry)
            if name in reported and name in self.jobs:
                self.on_job_changed(name)

    def emit_job_events(self, job: JobRecord, node_entry: NodeEntry) -> None:
        """Emit the events that the node's latest report implies for one job.

        An agent keeps reporting a job until it is released. If the node is no longer allocated to that job, NodeHeard
        is suppressed: the job would see an idle node and start there, although another job may own it.
        """
        if node_entry.report is None:
            return  # known only from the journal; its agent may be gone, or still be running the job

        attempt = job.state.latest_attempt
        devices = job.allocated_nodes.get(node_entry.node)
        assignment = Assignment(0, (), devices)
        if attempt is not None:
            assignment = Assignment(attempt.number, attempt.nodes, devices)

        job_report = node_entry.job(job.id)
        is_idle = job_report is None or job_report.doing in DEAD
        was_revoked = is_idle and node_entry.node not in job.allocated_nodes

        # `job.event_summary` sums up the events that the job has received, so that none is emitted twice.
        for event in derive_events(
            job.id, job.event_summary, node_entry, self.node_table, assignment, self.clock.now()
        ):
            if isinstance(event, NodeHeard):
                # A finished job starts nothing, and must still hear of the node to release it.
                if job.state.has_ended or not was_revoked:
                    self.emit(job.id, event)
            elif not job.state.has_ended:
                self.emit(job.id, event)

    # --- allocation

    def schedule(self) -> None:
        """Run the scheduler if it is due, and apply its allocations."""
        with contextlib.closing(self.scheduler.allocation_rounds()) as rounds:
            for allocations in rounds:
                self._apply_allocations(allocations)

    def drain(self, event: NodeDrained) -> int:
        """Journal that a node is drained or open again, and return the event's number."""
        event_number = self.emit(None, event)
        self.log.info("node opened" if event.undo else "node drained", node=event.node, why=f"asked by {event.who}")
        # A waiting job may have been offered the node already, and must lose it before it can start there.
        self.scheduler.mark_outdated()
        self.schedule()
        return event_number

    def _apply_allocations(self, allocations: dict[str, JobAllocation]) -> None:
        """Apply all revocations first, so that no job starts on a node that another job still considers its own."""
        job_allocations = [
            (self.unfinished_jobs[name], allocation)
            for name, allocation in allocations.items()
            if name in self.unfinished_jobs
        ]
        for job, allocation in job_allocations:
            for node in job.allocated_nodes.keys() - allocation.nodes.keys():
                self.revoke_node(job, node)
        for job, allocation in job_allocations:
            self._offer_nodes(job, allocation)

    def _offer_nodes(self, job: JobRecord, allocation: JobAllocation) -> None:
        """Give the job its new nodes. It learns of each from that node's latest report, and may then start."""
        new_nodes = []
        for node, devices in allocation.nodes.items():
            if node not in job.allocated_nodes or job.allocated_nodes[node] != devices:
                new_nodes.append(node)
                job.allocated_nodes[node] = devices
                self.jobs_by_node.setdefault(node, set()).add(job.id)

        # Tell the job if the reason for which it waits for nodes has changed.
        if allocation.why != job.event_summary.waits:
            self.emit(job.id, Waits(allocation.why))
        for node in new_nodes:
            if node in self.node_table.nodes:
                self.emit_job_events(job, self.node_table.nodes[node])

    def revoke_node(self, job: JobRecord, node: str) -> None:
        """Revoke the job's allocation of this node."""
        del job.allocated_nodes[node]
        self.jobs_by_node[node].discard(job.id)
        # The job's machine needs to be told only if it still counts on this node.
        heard = job.event_summary.heard.get(node)
        if heard is not None:
            node_entry = self.node_table.nodes.get(node)
            why = self.why_node_unavailable(node_entry) if node_entry is not None else ""
            self.emit(job.id, gone_event(node_entry, node, heard.boot, why or "another job needs it"))

    def revoke_all_nodes(self, job: JobRecord) -> None:
        """Revoke a finished job's nodes before it resumes; another job may now own them."""
        for node, member in job.state.nodes.items():
            # The job has heard from an agent on this node, and still counts on it.
            if member.boot and not member.gone:
                self.emit(job.id, NodeGone(node, member.boot, "not yet reallocated to this job"))
        job.allocated_nodes.clear()
