"""Brings a new Cluster to the state that its journal records, when a coordinator starts.

The calls come in this order: `restore_job` for each job that has a saved state, `Cluster.replay` for each remaining
event, `finish_replay`, and `begin`.
"""

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.jobs.saved_state import SavedState
from zrun.coordinator.journal.log import Entry
from zrun.coordinator.nodes.table import NodeEntry
from zrun.decisions.events import CoordinatorStarted
from zrun.decisions.job.membership.nodes import occupied_nodes
from zrun.decisions.policy import CURRENT_POLICY


def restore_job(cluster: Cluster, n: int, saved_state: SavedState) -> None:
    """Restore a job from its saved state at event `n`; its earlier events are not replayed."""
    # Recreate the journal entry of the job's submission, from which `environments.open` builds its record.
    number, at, wall = saved_state.opened
    entry = Entry(number, saved_state.submitted.job, at, wall, saved_state.submitted)
    job = cluster.environments.open(entry, cluster.file_writer, cluster.table, cluster.clock, saved_state)
    job.restored_n = job.decided = n  # `decided` is the newest event that the job's machine has handled
    cluster.jobs[job.id] = job
    cluster.update_live(job)


def finish_replay(cluster: Cluster, last_n: int) -> None:
    """Finish the replay: sort jobs by submission and rebuild the `book` of the nodes' orders."""
    cluster.pipeline.committed_n = cluster.pipeline.last_n = last_n
    cluster.jobs = dict(sorted(cluster.jobs.items(), key=lambda pair: pair[1].opened))
    cluster.live = {name: job for name, job in cluster.jobs.items() if name in cluster.live}
    cluster.book.rebuild(
        (member.name, member.order_boot, job.id, member.order)
        for job in cluster.jobs.values()
        for member in job.state.nodes.values()
    )


def begin(cluster: Cluster) -> None:
    """Start after the replay: give known nodes time to reconnect, and journal CoordinatorStarted."""
    for job in cluster.jobs.values():
        _restore_allocation(cluster, job)
        _expect_nodes(cluster, job)
        job.views.restore_from_verdict(job.run_files.read_verdict())
        if not (job.state.over and job.run_files.removed):
            job.run_files.write_verdict()
    cluster.emit(None, CoordinatorStarted(CURRENT_POLICY))


def _restore_allocation(cluster: Cluster, job: JobRecord) -> None:
    """Give the job back the nodes that it occupies. `offers` has a job's nodes, and `shares` a node's jobs."""
    job.offers = occupied_nodes(job.state) if job.id in cluster.live else {}
    for name in job.offers:
        cluster.shares.setdefault(name, set()).add(job.id)


def _expect_nodes(cluster: Cluster, job: JobRecord) -> None:
    """Enter the job's nodes as just disconnected, so that the coordinator's downtime is not their silence."""
    for name, member in job.state.nodes.items():
        # The job has heard from this node's agent, whose start `boot` identifies, and has not lost the node since.
        if member.boot and not member.gone:
            node_entry = NodeEntry(name, member.boot, heard=cluster.silence.now, came=cluster.clock.now())
            node_entry.connected = False
            node_entry.closed = cluster.silence.now
            cluster.table.nodes[name] = node_entry
        if job.state.over:
            cluster.book.withdraw(name, job.id)  # a node that still has the job will report it
