"""Delays the coordinator's exit after SIGTERM, until the jobs that are stopping have saved."""

import asyncio
from typing import Final

from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.decisions.job.stop import GUARD_S
from zrun.decisions.transitions import ACTIVE_STAGES, LEAVING

NOTICE_S: Final = 3.0
"""After SIGTERM, how long to wait for agents to report that they were signalled too."""
_FINAL_SAVE_POLL_S: Final = 0.05


def running_jobs(cluster: ClusterState) -> list[JobRecord]:
    """Return the jobs that have ranks or the writer of a snapshot on a connected node."""
    return [
        job
        for job in cluster.unfinished_jobs.values()
        if (job.state.stage in ACTIVE_STAGES or _may_write_snapshot(job))
        and job.state.latest_attempt is not None
        and any(node in cluster.agent_links for node in job.state.latest_attempt.nodes)
    ]


def _may_write_snapshot(job: JobRecord) -> bool:
    return job.state.persisting is not None or job.state.is_handing_over


async def wait_for_final_saves(cluster: ClusterState) -> None:
    """Return once no job is stopping or about to, or when the longest grace period has passed.

    Jobs need the coordinator to agree on a final step, and a scheduler signals it and the agents in any order.
    """
    began = cluster.silence_clock.now  # this clock skips our own stalls, during which reports wait unread
    while jobs := running_jobs(cluster):
        saving = [job for job in jobs if job.state.stage in LEAVING or _may_write_snapshot(job)]
        graces = [max(job.spec.preempt.grace_s, job.spec.stop_grace_s) for job in saving]
        # Without a saving job, wait only for the agents' notice. Otherwise add the longest grace and a margin.
        if cluster.silence_clock.now - began >= NOTICE_S + (max(graces) + GUARD_S if graces else 0.0):
            return
        await asyncio.sleep(_FINAL_SAVE_POLL_S)
