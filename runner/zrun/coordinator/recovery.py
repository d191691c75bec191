"""Rebuilds the cluster from the journal, saves job states periodically and evicts old jobs.

A *saved state* is a copy of a job's state after some event, which spares a replay all earlier events of that job. It is
used only if its schema hash, or *shape*, is that of this zrun.
"""

import functools
from itertools import islice
from typing import Final

import msgspec

from zrun.coordinator.cluster import startup
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.cluster.journal_damage import replay_isolating_damage
from zrun.coordinator.jobs.saved_state import AFTER_END_S, EVENTS_PER_SAVE, decode_state, encode_state, schema_hash
from zrun.coordinator.journal.log import Journal, StateRow

MAX_JOBS: Final = 1000
"""Above this number of jobs in the working set, finished ones are evicted (cluster/evicted.py)."""
KEEP_FOUND_S: Final = 60.0
"""A job is not evicted for this long after a lookup, because the request may still be using its record."""
_EVICTIONS_PER_SWEEP: Final = 50
"""After a restart, all jobs are in the working set, and evicting them at once would stall the coordinator."""
_shape = functools.cache(schema_hash)


def rebuild(cluster: Cluster, journal: Journal) -> None:
    """Restore the state as of the last journaled event. Raises JournalError."""
    try:
        rows = journal.saved_states(schema_hash()) if journal.has_saved_states() else []  # the hash takes 30 ms
        saved_states = [(row.n, decode_state(row.state)) for row in rows]
    except (msgspec.MsgspecError, ValueError, TypeError) as error:
        cluster.log.warning("a job's saved state is damaged; replaying the whole journal", why=str(error))
        journal.discard_saved_states()
        saved_states = []

    for event_number, saved_state in saved_states:
        cluster.restore(event_number, saved_state)

    if cluster.scheduler.is_multi_job:
        # This coordinator serves many jobs, so a damaged event must cost only the jobs that it concerns.
        replay_isolating_damage(cluster, journal)
    else:  # an embedded coordinator has no other job to protect, and would submit a forgotten one again
        for entry in journal.replay():
            cluster.replay(entry)
    startup.finish_replay(cluster, journal.last_event_number)


def save_due_states(cluster: Cluster, journal: Journal) -> None:
    """Save the state of each job that has had many events since its last save, or has finished a while ago.

    A replay adds the lines that a job's events.jsonl lacks, but only for events after the saved state. So the state is
    queued behind all pending writes to the run directories.
    """
    # The journal is failing, or some events' lines have not even been queued for writing. A later call saves instead.
    if cluster.pipeline.journal_error or not cluster.write_queue.is_empty:
        return
    for job in cluster.jobs.values():
        ended_at = job.state.ended_at if job.state.has_ended else None
        has_ended_a_while_ago = ended_at is not None and cluster.clock.now() - ended_at >= AFTER_END_S
        if job.events_since_save >= EVENTS_PER_SAVE or (job.events_since_save and has_ended_a_while_ago):
            job.events_since_save = 0
            saved_state = StateRow(job.id, cluster.pipeline.last_n, _shape(), encode_state(job.saved_state()))
            cluster.file_writer.after_all(functools.partial(journal.save_state, saved_state))


def evict_old_jobs(cluster: Cluster) -> None:
    """Evict the oldest finished jobs above the limit."""
    too_many = max(0, len(cluster.jobs) - MAX_JOBS)
    found_before = cluster.clock.now() - KEEP_FOUND_S
    # A job can go once it has ended, its saved state is up to date, and no node has an order for it.
    evictable_jobs = (
        job
        for job in cluster.jobs.values()
        if job.state.has_ended
        and not job.events_since_save
        and job.found_at <= found_before
        and cluster.order_book.is_job_released(job.id)
    )
    for job in list(islice(evictable_jobs, min(too_many, _EVICTIONS_PER_SWEEP))):
        cluster.evict(job)
