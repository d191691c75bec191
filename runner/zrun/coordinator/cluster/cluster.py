"""Connects the cluster's components and turns node reports into events.

`Cluster` adds write operations to `ClusterState`. Everything runs on one thread and never blocks.

An agent reports its whole state, while a job's state machine takes events. `Cluster.report` bridges them in five steps:

1. Store the report in the node table, and check the node's health.
2. Compare the node's jobs with its orders: release those that have finished, and stop those that nobody owns.
3. Emit an event for each fact that is not in the journal yet. The pipeline journals it, passes it to the job's
   `JobMachine`, and carries out the resulting actions.
4. Run the scheduler, and tell each job which nodes it has gained or lost.
5. Answer the agent with its order, or with an acknowledgement that renews its lease.

Most reports change only heartbeats. `beat` just stores those, and `check_progress` later runs steps 3 and 4 once per
job instead of once per node.

After a restart, the coordinator calls `restore` and `replay` for the journal's contents, then `rebuilt`, then `begin`.

`Cluster` inherits these members:

    table     each node's latest report, with one *row* for each rank's heartbeat
    book      each node's order
    links     the connections to the agents
    live      the unfinished jobs
    shares    the jobs that may use each node; the inverse is `job.offers`, the nodes allocated to a job
    silence   a clock that leaves out this process's own stalls

`job.journaled` sums up the events that the job's machine has seen, so that none is emitted twice.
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
    """The entry point for everything that changes jobs or nodes. Code that only reads takes a `ClusterState`.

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
        super().__init__(clock, silence, log, peer_keys)
        self.file_writer = file_writer
        self.write_queue = WriteQueue()
        self.scheduler = Scheduler(self, counted=counted)
        self.wall: Callable[[], float] = time.time
        self.on_examined: Callable[[str, Examined], None] = lambda _node, _result: None
        """Receives each agent's answer to a request for diagnostics. api/diagnostics.py sets it."""
        self.node_checks = NodeChecks(self)
        self._heartbeat_sender_by_job: dict[str, NodeEntry] = {}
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
        # Recreate the journal entry of the job's submission, from which `environments.open` builds its record.
        number, at, wall = saved_state.opened
        entry = Entry(number, saved_state.submitted.job, at, wall, saved_state.submitted)
        job = self.environments.open(entry, self.file_writer, self.table, self.clock, saved_state)
        job.restored_n = job.decided = n  # `decided` is the newest event that the job's machine has handled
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
            self._restore_allocation(job)
            self._expect_nodes(job)
            job.views.restore_from_verdict(job.run_files.read_verdict())
            if not (job.state.over and job.run_files.removed):
                job.run_files.write_verdict()
        self.emit(None, CoordinatorStarted(CURRENT_POLICY))

    def _restore_allocation(self, job: JobRecord) -> None:
        job.offers = occupied_nodes(job.state) if job.id in self.live else {}
        for name in job.offers:
            self.shares.setdefault(name, set()).add(job.id)

    def _expect_nodes(self, job: JobRecord) -> None:
        """Enter the job's nodes as just disconnected, so that the coordinator's downtime is not their silence."""
        for name, member in job.state.nodes.items():
            # The job has heard from this node's agent, whose start `boot` identifies, and has not lost the node since.
            if member.boot and not member.gone:
                node_entry = NodeEntry(name, member.boot, heard=self.silence.now, came=self.clock.now())
                node_entry.connected = False
                node_entry.closed = self.silence.now
                self.table.nodes[name] = node_entry
            if job.state.over:
                self.book.withdraw(name, job.id)  # a node that still has the job will report it

    # --- node reports

    def report(self, link: Link, report: NodeReport) -> None:
        """Turn a full report into events, and reply with an order or acknowledgement if one is due."""
        link.reports += 1
        node_entry = self.table.take(self.environments.redacted(report), self.silence.now, self.clock.now())
        if node_entry is None:
            return  # the report is stale, or comes from an earlier start of the agent
        is_first = link.reports == 1

        self._check_health(node_entry, report.at)
        self._reconcile_orders(node_entry, report, is_first=is_first)
        self.emit_node_events(node_entry)
        self.schedule()
        self._answer(node_entry, is_first=is_first)

    def _reconcile_orders(self, node_entry: NodeEntry, report: NodeReport, *, is_first: bool) -> None:
        """Compare the jobs that the node has with those that it should have."""
        if is_first:
            for name in report.jobs.keys() - self.live.keys():
                self._release_again(name, node_entry)

        orders_changed = self.book.on_report(node_entry.node, node_entry.boot, report.order_serial, set(report.jobs))
        if orders_changed or is_first:
            self.scheduler.touch()
        self._end_orphans(node_entry)

    def _answer(self, node_entry: NodeEntry, *, is_first: bool) -> None:
        if is_first:  # an order may have been lost with the previous connection
            self.send_order(node_entry.node)
        elif self.book.owes_ack(node_entry.node, self.clock.now()):
            self.acknowledge(node_entry.node)

    def beat(self, link: Link, packed: bytes) -> None:
        """Handle a report in which only the heartbeat part changed.

        This is the hot path. `check_progress` evaluates the rows when that is due.
        """
        decoded = decode_beat(packed)
        beat = self.environments.redacted_beat(decoded)
        # The table stores the packed form. Pack again only if the job has secrets, which were just removed.
        if beat is not decoded:
            packed = pack(beat)

        now = self.clock.now()
        node_entry = self.table.take_beat(link.node, beat.serial, packed, self.silence.now, now)
        if node_entry is None:
            return
        link.reports += 1

        if not eligibility.is_clock_synced(node_entry, beat.at, self.wall()):
            self._check_health(node_entry, beat.at)
        for name in beat.jobs:
            self._heartbeat_sender_by_job[name] = node_entry
        if self.book.owes_ack(link.node, now):
            self.acknowledge(link.node)

    def check_progress(self) -> None:
        """Process the heartbeats received since the last call, once per job."""
        reporters = self._heartbeat_sender_by_job
        self._heartbeat_sender_by_job = {}
        for name, node_entry in reporters.items():
            with self._progress_errors.job(name):
                source = self._node_to_inspect(name, node_entry)
                # The serial is 0 if the node has reconnected but not reported yet. It would then wrongly look idle.
                if source is not None and source.serial and self.table.nodes.get(source.node) is source:
                    self.emit_node_events(source)
                    self.schedule()
                elif name in self.jobs:
                    # There is nothing to journal, but the dashboard's streams should show the new heartbeats.
                    self.changed(name)

    def record_progress(self, job: JobRecord) -> None:
        """Journal the current progress before a node's rows are lost; it is otherwise journaled only periodically."""
        attempt = job.state.current
        now = self.clock.now()
        # An attempt is `down` once its processes are gone. Scans of a large attempt's rows are rate-limited.
        if attempt is None or attempt.down or not job.journaled.may_scan_rows(len(attempt.nodes), now):
            return

        job.journaled.looked_at = now
        step = self.table.completed(job.id, attempt.number, attempt.nodes)
        # `verified` is the attempt and step of the newest journaled progress.
        if step and job.journaled.verified < (attempt.number, step):
            self.emit(job.id, ProgressVerified(attempt.number, step))

    def _node_to_inspect(self, name: str, node_entry: NodeEntry) -> NodeEntry | None:
        """Return the node whose report may give job `name` a new event, or None if there is no need to look.

        `node_entry` is the node that has just sent a heartbeat.
        """
        job = self.live.get(name)
        if job is None or job.state.current is None:
            return None
        attempt = job.state.current
        journaled = job.journaled
        now = self.clock.now()

        # After a failure, a *roll call* compares the collectives that the ranks have reached. Until one has explained
        # this attempt's failure (`rolled`), newer heartbeats may change its result, so look at the failed node again.
        if journaled.rolled != attempt.number:
            for node, attempt_number in journaled.failures:
                # Skip nodes lost since: processing their last report again would bring them back.
                if attempt_number == attempt.number and node in journaled.heard:
                    return self.table.nodes.get(node)

        # Otherwise, look only if the attempt's first step is not journaled yet, or its journaled progress is old.
        is_due = journaled.started != attempt.number or now - journaled.verified_at >= VERIFY_EVERY_S
        if is_due and journaled.may_scan_rows(len(attempt.assignments), now):
            return node_entry
        return None

    def _end_orphans(self, node_entry: NodeEntry) -> None:
        """Stop the jobs that the node runs although this coordinator does not know them."""
        for job, order in orphans.stop_orders(node_entry, self.jobs):
            if len(self.book.nodes[node_entry.node].jobs) >= orphans.MAX_ORDERS_PER_NODE:
                return
            if self.book.give(node_entry.node, node_entry.boot, job, order):
                if order.ending is not None:
                    self.log.warning("stopping orphan job", job=job, node=node_entry.node, why=orphans.WHY)
                self.send_order(node_entry.node)

    def _check_health(self, node_entry: NodeEntry, at: float) -> None:
        """Update `unfit`, the node's health problem. `at` is the time on the node's clock, which may be skewed."""
        problem = eligibility.check_health(node_entry, at, self.wall(), self.silence.now)
        if problem != node_entry.unfit:
            node_entry.unfit = problem
            self.log.info("node checked", node=node_entry.node, why=node_entry.unfit or "healthy again")
            self.scheduler.touch()

    def _release_again(self, name: str, node_entry: NodeEntry) -> None:
        """Repeat the release order for a job that finished before this process started but is still on the node."""
        if name not in self.jobs:
            return
        member = self.jobs[name].state.nodes.get(node_entry.node)
        if member is not None and member.order is not None and member.order.release:
            self.book.give(node_entry.node, node_entry.boot, name, member.order)

    def emit_node_events(self, node_entry: NodeEntry) -> None:
        """Emit the events that the node's latest report implies, for every job associated with the node."""
        reported = node_entry.report.jobs if node_entry.report is not None else {}
        for name in sorted(self.shares.get(node_entry.node, set()) | reported.keys()):
            if name in self.jobs:
                self.emit_job_events(self.jobs[name], node_entry)
            if name in reported and name in self.jobs:
                self.changed(name)

    def emit_job_events(self, job: JobRecord, node_entry: NodeEntry) -> None:
        """Emit the events that the node's latest report implies for one job.

        An agent keeps reporting a job until it is released. If the node is no longer allocated to that job, NodeHeard
        is suppressed: the job would see an idle node and start there, although another job may own it.
        """
        if node_entry.report is None:
            return  # known only from the journal; its agent may be gone, or still be running the job

        attempt = job.state.current
        devices = job.offers.get(node_entry.node)
        assignment = Assignment(0, (), devices)
        if attempt is not None:
            assignment = Assignment(attempt.number, attempt.nodes, devices)

        job_report = node_entry.job(job.id)
        is_idle = job_report is None or job_report.doing in DEAD
        was_revoked = is_idle and node_entry.node not in job.offers

        for event in derive_events(job.id, job.journaled, node_entry, self.table, assignment, self.clock.now()):
            if isinstance(event, NodeHeard):
                # A finished job starts nothing, and must still hear of the node to release it.
                if job.state.over or not was_revoked:
                    self.emit(job.id, event)
            elif not job.state.over:
                self.emit(job.id, event)

    # --- allocation

    def schedule(self) -> None:
        """Run the scheduler if it is due, and apply its allocations."""
        with contextlib.closing(self.scheduler.rounds()) as rounds:
            for allocations in rounds:
                self._apply_allocations(allocations)

    def _apply_allocations(self, allocations: dict[str, JobAllocation]) -> None:
        """Apply all revocations first, so that no job starts on a node that another job still considers its own."""
        live_jobs = [(self.live[name], allocation) for name, allocation in allocations.items() if name in self.live]
        for job, allocation in live_jobs:
            for node in job.offers.keys() - allocation.nodes.keys():
                self.revoke_node(job, node)
        for job, allocation in live_jobs:
            self._offer_nodes(job, allocation)

    def _offer_nodes(self, job: JobRecord, allocation: JobAllocation) -> None:
        """Give the job its new nodes. It learns of each from that node's latest report, and may then start."""
        new_nodes = []
        for node, devices in allocation.nodes.items():
            if node not in job.offers or job.offers[node] != devices:
                new_nodes.append(node)
                job.offers[node] = devices
                self.shares.setdefault(node, set()).add(job.id)

        # Tell the job if the reason for which it waits for nodes has changed.
        if allocation.why != job.journaled.waits:
            self.emit(job.id, Waits(allocation.why))
        for node in new_nodes:
            if node in self.table.nodes:
                self.emit_job_events(job, self.table.nodes[node])

    def revoke_node(self, job: JobRecord, node: str) -> None:
        """Revoke the job's allocation of this node."""
        del job.offers[node]
        self.shares[node].discard(job.id)
        # The job's machine needs to be told only if it still counts on this node.
        heard = job.journaled.heard.get(node)
        if heard is not None:
            node_entry = self.table.nodes.get(node)
            # `closed` says why no job at all may start on the node, and is empty if jobs may.
            why = self.closed(node_entry) if node_entry is not None else ""
            self.emit(job.id, gone_event(node_entry, node, heard.boot, why or "another job needs it"))

    def revoke_all_nodes(self, job: JobRecord) -> None:
        """Revoke a finished job's nodes before it resumes; another job may now own them."""
        for node, member in job.state.nodes.items():
            if member.boot and not member.gone:
                self.emit(job.id, NodeGone(node, member.boot, "not yet reallocated to this job"))
        job.offers.clear()
