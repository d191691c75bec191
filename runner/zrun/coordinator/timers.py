"""Periodic checks: the timers of the jobs' state machines, silent nodes, hangs, max_duration and unconfirmed orders.

One round of them is a *sweep*. It runs four times a second on the cluster's thread.
"""

import math
import time
from collections.abc import Callable
from typing import Final

from zrun.coordinator.chart_samples import sample_charts
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.cluster.isolation import JobErrorGuard
from zrun.coordinator.cluster.workloads import WorkloadWatch
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.jobs.saved_state import EVENTS_PER_SAVE
from zrun.coordinator.nodes.attempt_start import ALIVE_S
from zrun.coordinator.nodes.event_summary import Assignment
from zrun.coordinator.nodes.reports import derive_events
from zrun.coordinator.quiet_nodes import QuietNodes
from zrun.coordinator.slowness import check_slowness
from zrun.coordinator.watchdog import check_job
from zrun.decisions.events import Command, DurationOver, NodeHeard, TimerFired

ALLOCATE_S: Final = 1.0
"""The interval at which the scheduler reconsiders its allocation, even if nothing has happened."""
CLOCK_JUMP_S: Final = 1.0
"""A wall-clock change of at least this size is a jump, not gradual NTP correction."""
WATCH_S: Final = 0.1
"""Watchdog time budget per sweep. Remaining large jobs wait for the next sweep; otherwise a hundred starting together
would delay orders by seconds.
"""
TIMER_ROUNDS: Final = 10
"""Limit of timer events per job and sweep, in case a bug leaves a deadline in the past."""


class Sweep:
    """Notices what no report announces, such as a node that has fallen silent or a deadline that has passed.

    loop.py calls `run` periodically. What it finds becomes an event, on which the job's machine decides.
    `job.event_summary` says what a job has been told already, so that no sweep repeats an event.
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
        self._quiet_nodes = QuietNodes(cluster)

    def run(self) -> None:
        """One sweep over everything."""
        cluster = self.cluster
        previous_sweep = self._swept_at
        self._swept_at = self._monotonic()
        # The silence clock leaves out this process's own stalls, during which it could hear no node.
        silence_now = cluster.silence_clock.advance_to(self._swept_at)
        self._correct_clock_jump()

        quiet_nodes = self._quiet_nodes.find(silence_now, since_sweep_s=self._swept_at - previous_sweep)
        # Review the nodes' leases first, because a timer may declare a node lost.
        self._quiet_nodes.review({node_entry.node for node_entry in quiet_nodes})
        self.fire_timers()
        # Process the heartbeats that have arrived meanwhile.
        cluster.check_progress()
        for node_entry in quiet_nodes:
            self._quiet_nodes.tell_jobs(node_entry, silence_now)
            self._quiet_nodes.expire(node_entry, silence_now)

        self._send_due_messages()
        self._write_run_files()
        self._watch_jobs()
        self._poll_node_checks()
        self._allocate(silence_now)

    def _send_due_messages(self) -> None:
        """Repeat the orders that agents have not confirmed, and send the acknowledgements that renew their leases."""
        cluster = self.cluster
        for node in cluster.order_book.nodes_due_for_resend(cluster.clock.now()):
            cluster.send_order(node)
        for node in cluster.order_book.nodes_with_overdue_ack(cluster.clock.now()):
            cluster.acknowledge(node)

    def _write_run_files(self) -> None:
        cluster = self.cluster
        for job in list(cluster.jobs.values()):
            job.run_files.retry_failed_writes()
            job.chart_series.save(cluster.clock.now(), over=job.state.has_ended)
        cluster.write_queue.write_due_verdicts(cluster.jobs.values())

    def _watch_jobs(self) -> None:
        """Check each live job. Those with the oldest full check go first, because the time may not suffice for all."""
        cluster = self.cluster
        until = self._monotonic() + WATCH_S
        for job in sorted(cluster.unfinished_jobs.values(), key=lambda job: job.watchdog_state.fully_checked_at):
            with self._errors.job(job.id):
                self._check_duration(job)
                self._check_stepless_start(job)
                check_job(cluster, job, hurried=self._monotonic() >= until)
                sample_charts(cluster, job)
                check_slowness(cluster, job)
                job.views.look_for_standstill()

    def _poll_node_checks(self) -> None:
        cluster = self.cluster
        for name, checked in cluster.node_checks.poll_jobs():
            cluster.emit(name, checked)
        for name, failed in cluster.node_checks.poll_spares():
            cluster.emit(name, failed)
        for name, seen in cluster.file_checks.poll():
            cluster.emit(name, seen)

    def fire_timers(self) -> None:
        """Emit TimerFired for every job whose state machine has passed a deadline."""
        cluster = self.cluster
        for job in list(cluster.unfinished_jobs.values()):
            for _ in range(TIMER_ROUNDS):
                if job.state.has_ended or job.machine.deadline() > cluster.clock.now():
                    break
                cluster.emit(job.id, TimerFired())

    def _allocate(self, silence_now: float) -> None:
        """Run the scheduler periodically even without events: quarantines and reconnect deadlines expire."""
        if silence_now - self._allocated_at >= ALLOCATE_S:
            self._allocated_at = silence_now
            for job in self._workloads.abandoned_jobs(silence_now):
                self.cluster.emit(job, Command("preempt", who="the coordinator, because all the job's pods are gone"))
            self.cluster.scheduler.mark_outdated()
        self.cluster.schedule()

    def _correct_clock_jump(self) -> None:
        """Compensate for wall-clock jumps so that they do not affect max_duration."""
        # The computed time of the host's boot stays the same, unless the wall clock is changed.
        booted = self._wall() - self._since_boot()
        jump_s = booted - self._booted_at
        if abs(jump_s) >= CLOCK_JUMP_S:
            self._booted_at = booted
            for job in self.cluster.unfinished_jobs.values():
                job.max_duration_start += jump_s
                job.events_since_save = EVENTS_PER_SAVE  # force a save so that the correction survives a restart
            self.cluster.log.warning("system clock changed", why=f"it jumped by {jump_s:+.0f} s")

    def _check_duration(self, job: JobRecord) -> None:
        limit = job.spec.max_duration_s
        job.views.time_limit_unix = math.inf if limit is None else job.max_duration_start + limit
        if limit is not None and not job.event_summary.duration_over and self._wall() - job.max_duration_start >= limit:
            self.cluster.emit(job.id, DurationOver())

    def _check_stepless_start(self, job: JobRecord) -> None:
        """Mark a script without steps as started once it has run long enough; no report would trigger that."""
        current = job.state.latest_attempt
        running_since = job.event_summary.running_since.get(current.number) if current else None
        if current is None or running_since is None or self.cluster.clock.now() - running_since < ALIVE_S:
            return

        node_entry = self.cluster.node_table.nodes.get(current.nodes[0])
        if node_entry is not None and node_entry.connected:
            # Evaluate the first node's last report again. With the time that has passed, it can give AttemptStarted.
            assigned = Assignment(current.number, current.nodes)
            for event in derive_events(
                job.id, job.event_summary, node_entry, self.cluster.node_table, assigned, self.cluster.clock.now()
            ):
                # NodeHeard would say that the node has just reported, which it has not.
                if not isinstance(event, NodeHeard):
                    self.cluster.emit(job.id, event)
