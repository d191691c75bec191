"""Journals the jobs' progress from their heartbeats, once per job rather than once per report.

A job's completed step follows from the *rows* of all its nodes, one for each rank's heartbeat. Scanning them at every
node's report would be too slow for a large job. So `Cluster.handle_beat` only notes the sender, and `check` looks
later.

`job.event_summary` sums up the events that the job's state machine has received, so that none is emitted twice.
"""

from collections.abc import Callable

from zrun.coordinator.cluster.isolation import JobErrorGuard
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.attempt_progress import VERIFY_EVERY_S
from zrun.coordinator.nodes.table import NodeEntry
from zrun.decisions.events import ProgressVerified


class ProgressChecks:
    """Remembers which jobs have new heartbeats, until the next `check` turns those into events."""

    def __init__(
        self,
        cluster: ClusterState,
        inspect_node: Callable[[NodeEntry], None],
        emit: Callable[[str, ProgressVerified], int],
    ) -> None:
        """`inspect_node` journals what is new in a node's report, and `emit` journals one event of a job."""
        self._cluster = cluster
        self._inspect_node = inspect_node
        self._emit = emit
        self.heartbeat_sender_by_job: dict[str, NodeEntry] = {}
        self._progress_errors = JobErrorGuard(cluster.log, "progress check failed")

    def check(self) -> None:
        """Process the heartbeats received since the last call, once per job."""
        senders = self.heartbeat_sender_by_job
        self.heartbeat_sender_by_job = {}
        for name, sender in senders.items():
            with self._progress_errors.job(name):
                node_entry = self._node_to_inspect(name, sender)
                if node_entry is not None and self._has_current_report(node_entry):
                    self._inspect_node(node_entry)
                elif name in self._cluster.jobs:
                    # There is nothing to journal, but the dashboard's streams should show the new heartbeats.
                    self._cluster.on_job_changed(name)

    def _has_current_report(self, node_entry: NodeEntry) -> bool:
        # The node must have reported since it reconnected (until then the serial is 0), or it would wrongly look idle.
        # And the entry must still be the table's: an agent that has restarted since the heartbeat has a new one.
        return bool(node_entry.report_serial) and self._cluster.node_table.nodes.get(node_entry.node) is node_entry

    def _node_to_inspect(self, name: str, sender: NodeEntry) -> NodeEntry | None:
        """Return the node whose report may give job `name` a new event, or None if there is no need to look."""
        job = self._cluster.unfinished_jobs.get(name)
        if job is None or job.state.latest_attempt is None:
            return None
        attempt = job.state.latest_attempt
        journaled = job.event_summary
        now = self._cluster.clock.now()

        if (failed_node := _node_with_unexplained_failure(job, attempt.number)) is not None:
            return self._cluster.node_table.nodes.get(failed_node)

        awaits_first_step = journaled.started != attempt.number
        is_progress_old = now - journaled.verified_at >= VERIFY_EVERY_S
        # Progress is journaled at the first step, and then periodically. Any node will do to trigger that scan of all
        # rows. For a large attempt, the scans are rate-limited.
        if (awaits_first_step or is_progress_old) and journaled.may_scan_rows(len(attempt.assignments), now):
            return sender
        return None

    def record(self, job: JobRecord) -> None:
        """Journal the current progress before a node's rows are lost; it is otherwise journaled only periodically."""
        attempt = job.state.latest_attempt
        now = self._cluster.clock.now()
        # An attempt is `down` once its processes are gone.
        if attempt is None or attempt.down:
            return
        if not job.event_summary.may_scan_rows(len(attempt.nodes), now):
            return  # a large attempt was scanned a moment ago, and the journal keeps that slightly older step

        job.event_summary.looked_at = now
        step = self._cluster.node_table.completed_step(job.id, attempt.number, attempt.nodes)
        # `verified` is the attempt and step of the newest journaled progress.
        if step and job.event_summary.verified < (attempt.number, step):
            self._emit(job.id, ProgressVerified(attempt.number, step))


def _node_with_unexplained_failure(job: JobRecord, attempt_number: int) -> str | None:
    """Return a node on which a rank of this attempt has failed, as long as newer heartbeats may show why.

    A failure may be explained by a *roll call*, which compares the collectives that the ranks have reached.
    """
    journaled = job.event_summary
    is_explained = journaled.rolled == attempt_number  # this attempt's roll call has been journaled
    if is_explained:
        return None
    for node, failed_attempt in journaled.failures:
        # A node that has been lost since is no longer in `heard`. Processing its last report would bring it back.
        if failed_attempt == attempt_number and node in journaled.heard:
            return node
    return None
