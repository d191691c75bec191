"""Journals the jobs' progress from their heartbeats, once per job rather than once per report.

A job's completed step follows from the *rows* of all its nodes, one for each rank's heartbeat. Scanning them at every
node's report would be too slow for a large job. So `Cluster.beat` only notes the sender, and `check` looks later.

`job.journaled` sums up the events that the job's state machine has received, so that none is emitted twice.
"""

from typing import TYPE_CHECKING

from zrun.coordinator.cluster.isolation import JobErrorGuard
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.attempt_progress import VERIFY_EVERY_S
from zrun.coordinator.nodes.table import NodeEntry
from zrun.decisions.events import ProgressVerified

if TYPE_CHECKING:
    from zrun.coordinator.cluster.cluster import Cluster


class ProgressChecks:
    """Remembers which jobs have new heartbeats, until the next `check` turns those into events."""

    def __init__(self, cluster: "Cluster") -> None:
        self._cluster = cluster
        self.heartbeat_sender_by_job: dict[str, NodeEntry] = {}
        """Job -> a node that has sent a heartbeat for it since the last `check`."""
        self._progress_errors = JobErrorGuard(cluster.log, "progress check failed")

    def check(self) -> None:
        """Process the heartbeats received since the last call, once per job."""
        reporters = self.heartbeat_sender_by_job
        self.heartbeat_sender_by_job = {}
        for name, node_entry in reporters.items():
            with self._progress_errors.job(name):
                source = self._node_to_inspect(name, node_entry)
                # The serial is 0 if the node has reconnected but not reported yet. It would then wrongly look idle.
                if source is not None and source.serial and self._cluster.table.nodes.get(source.node) is source:
                    self._cluster.emit_node_events(source)
                    self._cluster.schedule()
                elif name in self._cluster.jobs:
                    # There is nothing to journal, but the dashboard's streams should show the new heartbeats.
                    self._cluster.changed(name)

    def _node_to_inspect(self, name: str, node_entry: NodeEntry) -> NodeEntry | None:
        """Return the node whose report may give job `name` a new event, or None if there is no need to look.

        `node_entry` is the node that has just sent a heartbeat.
        """
        job = self._cluster.live.get(name)
        if job is None or job.state.current is None:
            return None
        attempt = job.state.current
        journaled = job.journaled
        now = self._cluster.clock.now()

        # After a failure, a *roll call* compares the collectives that the ranks have reached. Until one has explained
        # this attempt's failure (`rolled`), newer heartbeats may change its result, so look at the failed node again.
        if journaled.rolled != attempt.number:
            for node, attempt_number in journaled.failures:
                # Skip nodes lost since: processing their last report again would bring them back.
                if attempt_number == attempt.number and node in journaled.heard:
                    return self._cluster.table.nodes.get(node)

        # Otherwise, look only if the attempt's first step is not journaled yet, or its journaled progress is old.
        is_due = journaled.started != attempt.number or now - journaled.verified_at >= VERIFY_EVERY_S
        if is_due and journaled.may_scan_rows(len(attempt.assignments), now):
            return node_entry
        return None

    def record(self, job: JobRecord) -> None:
        """Journal the current progress before a node's rows are lost; it is otherwise journaled only periodically."""
        attempt = job.state.current
        now = self._cluster.clock.now()
        # An attempt is `down` once its processes are gone. Scans of a large attempt's rows are rate-limited.
        if attempt is None or attempt.down or not job.journaled.may_scan_rows(len(attempt.nodes), now):
            return

        job.journaled.looked_at = now
        step = self._cluster.table.completed(job.id, attempt.number, attempt.nodes)
        # `verified` is the attempt and step of the newest journaled progress.
        if step and job.journaled.verified < (attempt.number, step):
            self._cluster.emit(job.id, ProgressVerified(attempt.number, step))
