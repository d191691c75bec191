"""Finds the nodes that have stopped reporting, and tells their jobs. Each sweep (timers.py) calls this.

A node's silence is measured on the *silence clock*, which leaves out this process's own stalls. The times in a
NodeEntry are on that clock too. A node that stops reporting passes these marks:

    disconnected, or silent for half a lease   it is *quiet*, and each sweep examines it
    disconnected for RETURN_S                  its jobs get NodeGone
    silent for a whole lease                   its jobs get NodeSilent
    silent for IDLE_TIMEOUT_S                  its connection is closed
    disconnected for GONE_S                    it is forgotten

`job.event_summary` says what a job has been told already, so that no sweep repeats an event.
"""

from typing import Final

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.cluster.isolation import JobErrorGuard
from zrun.coordinator.cluster.scheduler import RETURN_S
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.leases import review_leases
from zrun.coordinator.nodes.table import NodeEntry
from zrun.decisions.events import NodeGone, NodeSilent
from zrun.decisions.job.membership.leases import ABSENT
from zrun.decisions.job.membership.silence import Silence, classify_silence

IDLE_TIMEOUT_S: Final = 60.0
"""Close a connection after this long without a report; a power loss leaves it open."""
GONE_S: Final = 86400.0
"""Forget a node that has been disconnected this long, unless a job refers to it."""


class QuietNodes:
    """A sweep calls `find` and `review`, and then `tell_jobs` and `expire` for each quiet node.

    `silence_now` is the present time on the silence clock.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._lease_errors = JobErrorGuard(cluster.log, "lease review failed")

    def find(self, silence_now: float, since_sweep_s: float) -> list[NodeEntry]:
        """Return the nodes that are disconnected, or have been silent for half (ABSENT) of the shortest lease."""
        cluster = self.cluster
        leases_s = [job.spec.restart.lease_s for job in cluster.unfinished_jobs.values()]
        absent_s = ABSENT * min((IDLE_TIMEOUT_S, *leases_s))
        # A node that stayed in contact can prove, by a pause in its collectives, that another has stopped training.
        # But if this process has itself stalled, no node was in contact. `absent_at` rules out proofs from that time.
        if since_sweep_s >= absent_s:
            for node_entry in cluster.node_table.nodes.values():
                node_entry.absent_at = silence_now

        return [
            node_entry
            for node_entry in cluster.node_table.nodes.values()
            if node_entry.disconnected_at is not None or silence_now - node_entry.reported_at >= absent_s
        ]

    def review(self, quiet: set[str]) -> None:
        """Use the reports of a job's other nodes to tell whether its `quiet` nodes can still be training.

        `review_leases` itself journals an extension for each quiet node that may still train. It returns the nodes that
        are proved to be down, which are declared silent here, without waiting for their leases to expire.
        """
        for job in list(self.cluster.unfinished_jobs.values()):
            with self._lease_errors.job(job.id):
                for node_entry in review_leases(self.cluster, job, quiet):
                    if node_entry.node not in job.event_summary.silent:
                        # Journal the job's latest step first, because the node's heartbeats are about to be lost.
                        self.cluster.record_progress(job)
                        is_closed = node_entry.disconnected_at is not None
                        self.cluster.emit(job.id, NodeSilent(node_entry.node, node_entry.boot, is_closed=is_closed))

    def tell_jobs(self, node_entry: NodeEntry, silence_now: float) -> None:
        """Tell a quiet node's jobs that it has disconnected (NodeGone), or that its lease has expired (NodeSilent)."""
        cluster = self.cluster
        job_ids = cluster.jobs_by_node.get(node_entry.node, ())  # the jobs that may use the node
        jobs = [cluster.unfinished_jobs[job_id] for job_id in job_ids if job_id in cluster.unfinished_jobs]
        for job in jobs:
            member = job.state.nodes.get(node_entry.node)
            # `boot` identifies one start of the agent. The job may know this node from another start.
            if member is None or member.boot != node_entry.boot:
                continue
            if silence_now - node_entry.lease_renewed_at < job.spec.restart.lease_s:
                continue  # the agent is stalled, but its shim is renewing the lease

            self._tell_if_disconnected(job, node_entry, silence_now)
            self._tell_if_lease_expired(job, node_entry, silence_now)

    def _tell_if_disconnected(self, job: JobRecord, node_entry: NodeEntry, silence_now: float) -> None:
        disconnected_for_s = silence_now - node_entry.disconnected_at if node_entry.disconnected_at is not None else 0.0
        # NodeGone takes the node out of `event_summary.heard`, so that it is emitted once.
        if disconnected_for_s >= RETURN_S and node_entry.node in job.event_summary.heard:
            self.cluster.record_progress(job)
            self.cluster.emit(
                job.id,
                NodeGone(node_entry.node, node_entry.boot, node_entry.disconnect_reason or "its connection ended"),
            )

    def _tell_if_lease_expired(self, job: JobRecord, node_entry: NodeEntry, silence_now: float) -> None:
        has_lease_expired = silence_now - node_entry.reported_at >= job.spec.restart.lease_s
        if not has_lease_expired or node_entry.node in job.event_summary.silent:
            return
        meaning = self._classify_silence(job, node_entry, silence_now)
        if meaning is Silence.UNCLEAR:
            return

        self.cluster.record_progress(job)
        together = meaning is Silence.TOGETHER
        is_closed = node_entry.disconnected_at is not None
        self.cluster.emit(job.id, NodeSilent(node_entry.node, node_entry.boot, together, is_closed=is_closed))

    def _classify_silence(self, job: JobRecord, node_entry: NodeEntry, silence_now: float) -> Silence:
        """Classify a node's expired lease by the latest contact with any other node of its attempt.

        recent               LOST: only this node is missing
        a whole lease ago    TOGETHER: all have lost the coordinator, and may still be training
        in between           UNCLEAR: a later sweep asks again
        """
        attempt = job.state.latest_attempt
        assigned = attempt.nodes if attempt is not None else ()
        if node_entry.node not in assigned or len(assigned) == 1:  # it has no peers to compare it with
            return Silence.LOST

        peers = [
            self.cluster.node_table.nodes[node]
            for node in assigned
            if node not in {node_entry.node, *job.event_summary.silent} and node in self.cluster.node_table.nodes
        ]
        # Add to each node's silence how long it had gone without an acknowledgement when it last reported.
        contact_ages_s = [
            silence_now - peer.reported_at + (peer.report.quiet_s if peer.report else 0.0) for peer in peers
        ]
        lease_s = job.spec.restart.lease_s
        meaning = classify_silence(contact_ages_s, lease_s)
        # A peer whose shim renews the lease for its stalled agent can reach the coordinator, and will report again.
        has_stalled_peer = any(silence_now - peer.lease_renewed_at < lease_s for peer in peers)
        return Silence.UNCLEAR if meaning is Silence.TOGETHER and has_stalled_peer else meaning

    def expire(self, node_entry: NodeEntry, silence_now: float) -> None:
        """Close a connection that has long been idle, and forget a node that has long been gone."""
        link = self.cluster.agent_links.get(node_entry.node)
        if link is not None and silence_now - max(node_entry.reported_at, link.opened_at) >= IDLE_TIMEOUT_S:
            link.close(f"no report for {IDLE_TIMEOUT_S:.0f} s")
        if node_entry.disconnected_at is not None and silence_now - node_entry.disconnected_at >= GONE_S:
            self._forget(node_entry)

    def _forget(self, node_entry: NodeEntry) -> None:
        """Drop a node that no job refers to. Short-lived pods would otherwise grow the table without bound."""
        cluster = self.cluster
        reports_known_job = node_entry.reported_jobs() & cluster.jobs.keys()
        is_offered_to_live_job = cluster.jobs_by_node.get(node_entry.node, set()) & cluster.unfinished_jobs.keys()
        if not reports_known_job and not is_offered_to_live_job:
            del cluster.node_table.nodes[node_entry.node]
            cluster.jobs_by_node.pop(node_entry.node, None)
            cluster.order_book.forget(node_entry.node)
