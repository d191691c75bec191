"""Brings a new Cluster to the state that its journal records, when a coordinator starts.

The calls come in this order: `Cluster.restore` for each job that has a saved state, `Cluster.replay` for each
remaining event, `finish_replay`, and `begin`.
"""

import os
from contextlib import suppress

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.cluster.forgetting import FORGET
from zrun.coordinator.jobs.record import JobRecord, parse_timestamp
from zrun.coordinator.nodes.table import NodeEntry
from zrun.core.release import RELEASE
from zrun.decisions.events import Command, CoordinatorStarted
from zrun.decisions.job.membership.nodes import occupied_nodes
from zrun.migrations.replay import ReplayCheck


def finish_replay(cluster: Cluster, last_n: int) -> None:
    """Finish the replay at event `last_n`: sort the jobs by submission, and rebuild the nodes' orders."""
    cluster.pipeline.committed_n = cluster.pipeline.last_n = last_n
    _sort_jobs(cluster)
    _rebuild_orders(cluster)


def _sort_jobs(cluster: Cluster) -> None:
    cluster.sort_jobs()
    cluster.unfinished_jobs = {name: job for name, job in cluster.jobs.items() if name in cluster.unfinished_jobs}


def _rebuild_orders(cluster: Cluster) -> None:
    cluster.order_book.rebuild(
        (member.name, member.order_boot, job.id, member.order)
        for job in cluster.jobs.values()
        for member in job.state.nodes.values()
    )


def begin(cluster: Cluster) -> None:
    """Start after the replay: give known nodes time to reconnect, and journal CoordinatorStarted."""
    if cluster.pipeline.replay_check.is_of_other_release:
        _restore_facts(cluster)
    cluster.pipeline.replay_check = ReplayCheck()  # frees what it has collected
    for job in cluster.jobs.values():
        _restore_allocation(cluster, job)
        _expect_nodes(cluster, job)
        job.views.restore_from_verdict(job.run_files.read_verdict())
        job.views.restore_standstills()
        # Do not recreate the folder of a finished run that the user has deleted.
        if not (job.state.has_ended and job.run_files.is_folder_deleted):
            job.run_files.write_verdict()
    cluster.emit(None, CoordinatorStarted(RELEASE, _missed_s(cluster)))
    _forget_marked_jobs(cluster)


def _forget_marked_jobs(cluster: Cluster) -> None:
    """Forget the runs that were deleted while no coordinator answered."""
    for job in list(cluster.jobs.values()):
        marker = job.folder.removal_marker
        if job.state.has_ended and job.run_files.is_folder_deleted and os.path.lexists(marker):
            cluster.emit(job.id, Command(FORGET))
            with suppress(OSError):
                marker.unlink()


def _missed_s(cluster: Cluster) -> float:
    """Return by how much the machine's clock has fallen behind the wall clock since the previous coordinator ran."""
    entry = cluster.pipeline.last_replayed
    if entry is None:
        return 0.0
    wall_s = cluster.wall_clock() - parse_timestamp(entry.wall_timestamp)
    return round(max(0.0, wall_s - (cluster.clock.now() - entry.at)), 3)


def _restore_facts(cluster: Cluster) -> None:
    """Correct the jobs whose replay disagrees with their stored facts, before their verdicts are rewritten."""
    for job in cluster.jobs.values():
        correction = cluster.pipeline.replay_check.find_correction(job.state, job.run_files.read_verdict())
        if correction is not None:
            job.log.info("stored facts restored", state=correction.state, why="the replay has deviated from them")
            cluster.emit(job.id, correction)
    _sort_jobs(cluster)
    _rebuild_orders(cluster)  # no agent may get an order that only the replay has given


def _restore_allocation(cluster: Cluster, job: JobRecord) -> None:
    """Give an unfinished job back the nodes that it occupies."""
    job.allocated_nodes = occupied_nodes(job.state) if job.id in cluster.unfinished_jobs else {}
    for name in job.allocated_nodes:
        cluster.jobs_by_node.setdefault(name, set()).add(job.id)


def _expect_nodes(cluster: Cluster, job: JobRecord) -> None:
    """Enter the job's nodes as just disconnected, so that the coordinator's downtime is not their silence."""
    for name, member in job.state.nodes.items():
        # The job has heard from this node's agent, whose start `boot` identifies, and has not lost the node since.
        if member.boot and not member.gone:
            # Unlike `clock`, the `silence_clock` hardly advances while the coordinator itself is stalled.
            node_entry = NodeEntry(
                name, member.boot, reported_at=cluster.silence_clock.now, reported_at_machine_time=cluster.clock.now()
            )
            node_entry.connected = False
            node_entry.disconnected_at = cluster.silence_clock.now
            cluster.node_table.nodes[name] = node_entry
        if job.state.has_ended:
            cluster.order_book.withdraw(name, job.id)  # a node that still has the job will report it
