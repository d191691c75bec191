"""Sends orders, job configs and acknowledgements to connected agents.

An order is the state that a node should reach, and an acknowledgement renews its lease. Both quote the serial number of
the node's latest report, so neither is sent while that is 0, before the first report.

Secrets are never stored on disk. A restarted coordinator therefore lacks them until an agent has sent them back.
"""

from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.orders import Link
from zrun.spec.job import Restart
from zrun.wire.order import Ack


class Dispatcher:
    """Sends what the `OrderBook` holds for a node over that node's connection.

    Nothing is queued for a disconnected node: it gets its latest order when it reports again. A job's *config* has its
    job file, environment and secrets, and precedes the first order for that job on each connection.

    A connection is a `Link`, which has three sets of job ids:

        configured_jobs      the job's config has been sent on this connection
        secrets_held         the agent had the job's secrets in memory when it connected
        requested_secrets    the coordinator has asked the agent to send those secrets back
    """

    def __init__(self, state: ClusterState) -> None:
        self._state = state

    def acknowledge(self, node: str) -> None:
        """Acknowledge the node's latest report."""
        link = self._state.agent_links.get(node)
        node_entry = self._state.node_table.nodes[node]
        if link is not None and node_entry.report_serial:
            link.send(Ack(node_entry.boot, node_entry.report_serial))
        self._state.order_book.note_ack_sent(node, self._state.clock.now())

    def send_order(self, node: str) -> None:
        """Send the node's latest order, if the agent process for which it was made is connected."""
        link = self._state.agent_links.get(node)
        node_entry = self._state.node_table.nodes.get(node)
        if link is None or node_entry is None or not node_entry.report_serial:
            return

        job_ids = set(self._state.order_book.nodes[node].jobs) if node in self._state.order_book.nodes else set()
        jobs = [self._state.jobs[job] for job in job_ids if job in self._state.jobs]
        if any(self._secrets_awaited(job, link) for job in jobs):
            return  # the order is sent when the secrets arrive

        # A node has one lease for all its jobs, so the shortest applies.
        lease = min((job.spec.restart.lease_s for job in jobs), default=Restart().lease_s)
        configs = [self._state.environments.build_job_config(job) for job in jobs if job.id not in link.configured_jobs]
        # If no agent is about to supply a job's missing secrets, its config goes out without them.
        for job in jobs:
            if _is_config_missing_secrets(job, link):
                why = f"{', '.join(job.missing_secrets)}: passed at submission and never stored on disk"
                job.log.warning("secrets missing", node=node, why=why)
        self._state.order_book.send(link, configs, node_entry.report_serial, lease, self._state.clock.now())

    def _secrets_awaited(self, job: JobRecord, link: Link) -> bool:
        """Return whether another agent is about to supply secrets that both this agent and the coordinator lack."""
        if not _is_config_missing_secrets(job, link):
            return False
        return any(job.id in other.requested_secrets for other in self._state.agent_links.values())


def _is_config_missing_secrets(job: JobRecord, link: Link) -> bool:
    """Whether the job's config has yet to be sent, and neither the coordinator nor this agent has all its secrets."""
    return bool(job.missing_secrets) and job.id not in link.configured_jobs | link.secrets_held
