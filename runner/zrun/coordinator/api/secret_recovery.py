"""Recovers job secrets from agents after a coordinator restart, since secrets are never written to disk.

Until they are recovered, the job is not started on a node that lacks them.
"""

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.nodes.orders import Link
from zrun.core import env
from zrun.wire.order import TellSecrets
from zrun.wire.report import Secrets


def ask(cluster: Cluster, link: Link) -> None:
    """Ask a newly connected agent for secrets that it has and the coordinator lacks."""
    for name in link.secrets_held:
        job = cluster.live.get(name)
        if job is not None and job.missing_secrets:
            link.requested_secrets.add(name)
            link.send(TellSecrets(name))


def take(cluster: Cluster, link: Link, message: Secrets) -> None:
    """Accept secrets from an agent, but only those that were requested and are still missing."""
    job = cluster.jobs.get(message.job)
    if job is None or message.job not in link.requested_secrets:
        return
    link.requested_secrets.discard(message.job)
    given = env.merge_binary(message.values, message.raw)
    found = {name: given[name] for name in job.missing_secrets if name in given}
    if not found:
        return
    job.take_secrets(found)
    cluster.log.info("secrets recovered", job=job.id, node=link.node, why="the coordinator restarted")
    for node, other in list(cluster.links.items()):
        if message.job not in other.secrets_held:
            other.configured.discard(message.job)
            cluster.send_order(node)
