"""Periodic checks: machine timers, silent nodes, hang detection, max_duration and order retransmission.

One round of them is a *sweep*. It runs four times a second on the cluster's thread.

A node's silence is measured on the *silence clock*, which leaves out this process's own stalls. On that clock, a node's
entry says when it last reported (`heard`), when its connection ended (`closed`), and when its shim last renewed the
lease for a stalled agent (`renewed`). A node that stops reporting passes these marks:

    disconnected, or silent for half a lease   it is *quiet*, and each sweep examines it
    disconnected for RETURN_S                  its jobs get NodeGone
    silent for a whole lease                   its jobs get NodeSilent
    silent for IDLE_TIMEOUT_S                  its connection is closed
    disconnected for GONE_S                    it is forgotten

`job.journaled` says what a job has been told already, so that no sweep repeats an event.
"""

import time
from collections.abc import Callable
from typing import Final

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.cluster.isolation import JobErrorGuard
from zrun.coordinator.cluster.scheduler import NEEDS_NODES, RETURN_S
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.jobs.saved_state import EVENTS_PER_SAVE
from zrun.coordinator.nodes.leases import review_leases
from zrun.coordinator.nodes.reports import ALIVE_S, Assignment, derive_events
from zrun.coordinator.nodes.table import NodeEntry
from zrun.coordinator.slowness import check_slowness
from zrun.coordinator.watchdog import check_job
from zrun.core.ipc.time_account import unpack_accounts
from zrun.decisions.events import Command, DurationOver, NodeGone, NodeHeard, NodeSilent, TimerFired
from zrun.decisions.job.membership.leases import ABSENT
from zrun.decisions.job.membership.nodes import Silence, classify_silence
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.decisions.transitions import Stage
from zrun.wire.metrics import ALL_CHARTED_NODES

ALLOCATE_S: Final = 1.0
"""The interval at which the scheduler reconsiders its allocation, even if nothing has happened."""
CLOCK_JUMP_S: Final = 1.0
"""A wall-clock change of at least this size is a jump, not gradual NTP correction."""
IDLE_TIMEOUT_S: Final = 60.0
"""Close a connection after this long without a report; a power loss leaves it open."""
GONE_S: Final = 86400.0
"""Forget a node that has been disconnected this long, unless a job refers to it."""
WATCH_S: Final = 0.1
"""Watchdog time budget per sweep. Remaining large jobs wait for the next sweep; otherwise a hundred starting together
would delay orders by seconds.
"""
TIMER_ROUNDS: Final = 10
"""Limit of timer events per job and sweep, in case a bug leaves a deadline in the past."""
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
            for name, job in self._cluster.live.items()
            if job.state.stage in NEEDS_NODES and (workload := job.spec.placement.labels.get(WORKLOAD))
        }
        nodes = self._cluster.table.nodes.values() if workload_of_job else ()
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


class Sweep:
    """Notices what no report announces, such as a node that has fallen silent or a deadline that has passed.

    loop.py calls `run` periodically. What it finds becomes an event, on which the job's machine decides. A parameter
    named `silence_now` is the present time on the silence clock (jobs/clock.py).
    """

    def __init__(
        self,
        cluster: Cluster,
        monotonic: Callable[[], float] = time.monotonic,
        wall: Callable[[], float] = time.time,
        since_boot: Callable[[], float] = lambda: time.clock_gettime(time.CLOCK_BOOTTIME),
    ) -> None:
        """`since_boot` must advance during system suspend and never jump."""
        self.cluster = cluster
        self._monotonic = monotonic
        self._wall = wall
        self._since_boot = since_boot
        self._booted_at = wall() - since_boot()
        self._allocated_at = 0.0
        self._swept_at = monotonic()
        self._workloads = WorkloadWatch(cluster)
        self._errors = JobErrorGuard(cluster.log, "watchdog check failed")
        self._lease_errors = JobErrorGuard(cluster.log, "lease review failed")

    def run(self) -> None:
        """One sweep over everything."""
        cluster = self.cluster
        previous_sweep = self._swept_at
        self._swept_at = self._monotonic()
        silence_now = cluster.silence.sweep(self._swept_at)
        self._correct_clock_jump()

        quiet_nodes = self._find_quiet_nodes(silence_now, since_sweep_s=self._swept_at - previous_sweep)
        # Leases come first, because a timer may declare a node lost.
        self._review_leases({node_entry.node for node_entry in quiet_nodes})
        self.fire_timers()
        # Process the heartbeats that have arrived meanwhile.
        cluster.check_progress()
        for node_entry in quiet_nodes:
            self._check_node(node_entry, silence_now)
            self._expire_node(node_entry, silence_now)

        self._send_due_messages()
        self._write_run_files()
        self._watch_jobs()
        self._poll_node_checks()
        self._allocate(silence_now)

    def _find_quiet_nodes(self, silence_now: float, since_sweep_s: float) -> list[NodeEntry]:
        """Return the nodes that are disconnected, or have been silent for half (ABSENT) of the shortest lease."""
        cluster = self.cluster
        absent_s = ABSENT * min((IDLE_TIMEOUT_S, *(job.spec.restart.lease_s for job in cluster.live.values())))
        # If this process has itself stalled that long, it has heard no node. Mark all as absent until now, so that the
        # review of leases does not take any of them for a witness of that time.
        if since_sweep_s >= absent_s:
            for node_entry in cluster.table.nodes.values():
                node_entry.absent_at = silence_now

        return [
            node_entry
            for node_entry in cluster.table.nodes.values()
            if node_entry.closed is not None or silence_now - node_entry.heard >= absent_s
        ]

    def _expire_node(self, node_entry: NodeEntry, silence_now: float) -> None:
        """Close a connection that has long been idle, and forget a node that has long been gone."""
        link = self.cluster.links.get(node_entry.node)
        if link is not None and silence_now - max(node_entry.heard, link.opened) >= IDLE_TIMEOUT_S:
            link.close(f"no report for {IDLE_TIMEOUT_S:.0f} s")
        if node_entry.closed is not None and silence_now - node_entry.closed >= GONE_S:
            self._forget(node_entry)

    def _send_due_messages(self) -> None:
        """Repeat the orders that agents have not confirmed, and send the acknowledgements that renew their leases."""
        cluster = self.cluster
        # The `book` keeps track of the orders that each node is to get.
        for node in cluster.book.due(cluster.clock.now()):
            cluster.send_order(node)
        for node in cluster.book.overdue(cluster.clock.now()):
            cluster.acknowledge(node)

    def _write_run_files(self) -> None:
        cluster = self.cluster
        for job in list(cluster.jobs.values()):
            job.run_files.retry_failed_writes()
            job.series.save(cluster.clock.now(), over=job.state.over)
        cluster.write_queue.verdicts(cluster.jobs.values())

    def _watch_jobs(self) -> None:
        """Check each live job. Those with the oldest full check go first, because the time may not suffice for all."""
        cluster = self.cluster
        until = self._monotonic() + WATCH_S
        for job in sorted(cluster.live.values(), key=lambda job: job.watch.looked_at):
            with self._errors.job(job.id):
                self._check_duration(job)
                self._check_stepless_start(job)
                check_job(cluster, job, hurried=self._monotonic() >= until)
                self._sample_series(job)
                check_slowness(cluster, job)
                job.views.look_for_standstill()

    def _poll_node_checks(self) -> None:
        cluster = self.cluster
        for name, checked in cluster.node_checks.poll_jobs():
            cluster.emit(name, checked)
        for name, failed in cluster.node_checks.poll_spares():
            cluster.emit(name, failed)

    def fire_timers(self) -> None:
        """Emit TimerFired for every machine whose deadline has passed."""
        cluster = self.cluster
        for job in list(cluster.live.values()):
            for _ in range(TIMER_ROUNDS):
                if job.state.over or job.machine.deadline() > cluster.clock.now():
                    break
                cluster.emit(job.id, TimerFired())

    def _review_leases(self, quiet: set[str]) -> None:
        """Use the reports of a job's other nodes to tell whether its `quiet` nodes can still be training.

        `review_leases` itself journals an extension for each quiet node that may still train. It returns the nodes that
        are proved to be down, which are declared silent here, without waiting for their leases to expire.
        """
        for job in list(self.cluster.live.values()):
            with self._lease_errors.job(job.id):
                for node_entry in review_leases(self.cluster, job, quiet):
                    if node_entry.node not in job.journaled.silent:
                        # Journal the job's latest step first, because the node's heartbeats are about to be lost.
                        self.cluster.record_progress(job)
                        self.cluster.emit(
                            job.id,
                            NodeSilent(node_entry.node, node_entry.boot, is_closed=node_entry.closed is not None),
                        )

    def _check_node(self, node_entry: NodeEntry, silence_now: float) -> None:
        """Tell a quiet node's jobs that it has disconnected (NodeGone), or that its lease has expired (NodeSilent)."""
        cluster = self.cluster
        # `shares` has, for each node, the jobs that may use it.
        for job in [cluster.live[name] for name in cluster.shares.get(node_entry.node, ()) if name in cluster.live]:
            member = job.state.nodes.get(node_entry.node)
            # `boot` identifies one start of the agent. The job may know this node from another start.
            if member is None or member.boot != node_entry.boot:
                continue
            if silence_now - node_entry.renewed < job.spec.restart.lease_s:
                continue  # the agent is stalled, but its shim is renewing the lease

            closed_for_s = silence_now - node_entry.closed if node_entry.closed is not None else 0.0
            # NodeGone takes the node out of `journaled.heard`, so that it is emitted once.
            if closed_for_s >= RETURN_S and node_entry.node in job.journaled.heard:
                cluster.record_progress(job)
                cluster.emit(
                    job.id,
                    NodeGone(node_entry.node, node_entry.boot, node_entry.closed_because or "its connection ended"),
                )

            has_lease_expired = silence_now - node_entry.heard >= job.spec.restart.lease_s
            if has_lease_expired and node_entry.node not in job.journaled.silent:
                meaning = self._classify_silence(job, node_entry, silence_now)
                if meaning is not Silence.UNCLEAR:
                    cluster.record_progress(job)
                    together = meaning is Silence.TOGETHER
                    cluster.emit(
                        job.id,
                        NodeSilent(node_entry.node, node_entry.boot, together, is_closed=node_entry.closed is not None),
                    )

    def _forget(self, node_entry: NodeEntry) -> None:
        """Drop a node that no job refers to. Short-lived pods would otherwise grow the table without bound."""
        cluster = self.cluster
        reports_known_job = node_entry.reported_jobs() & cluster.jobs.keys()
        is_offered_to_live_job = cluster.shares.get(node_entry.node, set()) & cluster.live.keys()
        if not reports_known_job and not is_offered_to_live_job:
            del cluster.table.nodes[node_entry.node]
            cluster.shares.pop(node_entry.node, None)
            cluster.book.forget(node_entry.node)

    def _classify_silence(self, job: JobRecord, node_entry: NodeEntry, silence_now: float) -> Silence:
        """Classify a node's expired lease by the latest contact with any other node of its attempt.

        recent               LOST: only this node is missing
        a whole lease ago    TOGETHER: all have lost the coordinator, and may still be training
        in between           UNCLEAR: a later sweep asks again
        """
        current = job.state.current
        assigned = current.nodes if current is not None else ()
        if node_entry.node not in assigned or len(assigned) == 1:
            return Silence.LOST

        peers = [
            self.cluster.table.nodes[node]
            for node in assigned
            if node not in {node_entry.node, *job.journaled.silent} and node in self.cluster.table.nodes
        ]
        # Add to each node's silence how long it had gone without an acknowledgement when it last reported.
        contact_ages_s = [silence_now - peer.heard + (peer.report.quiet_s if peer.report else 0.0) for peer in peers]
        lease_s = job.spec.restart.lease_s
        meaning = classify_silence(contact_ages_s, lease_s)
        stalled_peer = any(silence_now - peer.renewed < lease_s for peer in peers)  # reachable, so it will report again
        return Silence.UNCLEAR if meaning is Silence.TOGETHER and stalled_peer else meaning

    def _allocate(self, silence_now: float) -> None:
        """Run the scheduler periodically even without events: quarantines and reconnect deadlines expire."""
        if silence_now - self._allocated_at >= ALLOCATE_S:
            self._allocated_at = silence_now
            for job in self._workloads.abandoned_jobs(silence_now):
                self.cluster.emit(job, Command("preempt", who="the coordinator, because all the job's pods are gone"))
            # Mark the allocation as outdated, so that `schedule` computes it again.
            self.cluster.scheduler.touch()
        self.cluster.schedule()

    def _sample_series(self, job: JobRecord) -> None:
        """Add a sample to the job's charts. The step time, the metrics and the saves come from its first node."""
        current = job.state.current
        node_entry = self.cluster.table.nodes.get(current.nodes[0]) if current else None
        report = node_entry.job(job.id) if node_entry else None
        now = self.cluster.clock.now()

        if report is None or current is None or report.attempt != current.number:
            job.series.sample(now, job.state.attempt, b"", {})  # this attempt has no heartbeats and no metrics yet
        else:
            job.series.sample(now, job.state.attempt, report.rows, report.metrics)
            if job.state.stage is Stage.RUNNING:
                has_stood_still = job.state.attempt in job.views.standstill.latest.spans
                is_stalled = has_stood_still or job.journaled.suspected is not None
                time_accounts = unpack_accounts(report.accounts).values()
                job.series.sample_saves(now, job.state.attempt, time_accounts, is_stalled=is_stalled)
        self._sample_usage(job, now)

    def _sample_usage(self, job: JobRecord, now: float) -> None:
        """Sample the memory and the GPUs of at most ALL_CHARTED_NODES nodes, spread evenly over the attempt."""
        current = job.state.current
        # An attempt is `down` once its processes are gone from all nodes.
        if current is None or current.down or not job.series.is_usage_due(now):
            return

        stride = -(-len(current.assignments) // ALL_CHARTED_NODES)  # rounded up
        usage = []
        for assignment in current.assignments[::stride]:
            node = self.cluster.table.nodes.get(assignment.node)
            if node is not None and node.connected:
                usage.append((node.vitals, assignment.devices, node.usage(job.id, current.number)))
        job.series.sample_usage(now, current.number, usage)

    def _correct_clock_jump(self) -> None:
        """Compensate for wall-clock jumps so that they do not affect max_duration."""
        # The computed time of the host's boot stays the same, unless the wall clock is changed.
        booted = self._wall() - self._since_boot()
        jump_s = booted - self._booted_at
        if abs(jump_s) >= CLOCK_JUMP_S:
            self._booted_at = booted
            for job in self.cluster.live.values():
                # `clock_from` is the wall-clock time from which max_duration counts.
                job.clock_from += jump_s
                job.events_since_save = EVENTS_PER_SAVE  # force a save so that the correction survives a restart
            self.cluster.log.warning("system clock changed", why=f"it jumped by {jump_s:+.0f} s")

    def _check_duration(self, job: JobRecord) -> None:
        limit = job.spec.max_duration_s
        if limit is not None and not job.journaled.duration_over and self._wall() - job.clock_from >= limit:
            self.cluster.emit(job.id, DurationOver())

    def _check_stepless_start(self, job: JobRecord) -> None:
        """Mark a script without steps as started once it has run long enough; no report would trigger that."""
        current = job.state.current
        since = job.journaled.running_since.get(current.number) if current else None
        if current is None or since is None or self.cluster.clock.now() - since < ALIVE_S:
            return

        node_entry = self.cluster.table.nodes.get(current.nodes[0])
        if node_entry is not None and node_entry.connected:
            # Evaluate the first node's last report again. With the time that has passed, it can give AttemptStarted.
            assigned = Assignment(current.number, current.nodes)
            for event in derive_events(
                job.id, job.journaled, node_entry, self.cluster.table, assigned, self.cluster.clock.now()
            ):
                # NodeHeard would say that the node has just reported, which it has not.
                if not isinstance(event, NodeHeard):
                    self.cluster.emit(job.id, event)
