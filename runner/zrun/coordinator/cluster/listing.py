"""Selects the jobs for a page of the job list. Only a search for words has to visit the evicted jobs beyond it."""

import heapq
from collections.abc import Collection, Sequence
from itertools import islice

from zrun.coordinator.cluster.evicted import SUBMISSION_ORDER, EvictedJob
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.decisions.views.job_list import matches
from zrun.decisions.views.schema import JobSummary

Group = Sequence[JobRecord | EvictedJob]
"""Jobs in the order of their submission."""


def select_jobs(
    cluster: ClusterState, *, matching: str | None, name: str | None, states: Collection[str], words: str
) -> list[Group]:
    """Return the jobs that pass every filter that is given. `matching` is a JOB argument."""
    indexed: list[Group] = []
    if matching is not None:
        jobs = cluster.candidates(matching)
    elif name is not None:
        jobs = cluster.named(name)
    else:
        jobs = list(cluster.jobs.values())
        indexed = [group for state, group in cluster.evicted.by_state.items() if not states or state in states]

    filtered = [job for job in jobs if name in (None, _name_of(job)) and (not states or _state_of(job) in states)]
    groups = [filtered, *indexed]
    if not words:
        return groups
    return [[job for job in group if matches(words, _texts_of(job))] for group in groups]


def summarize_page(groups: list[Group], skip: int, limit: int) -> list[JobSummary]:
    """Return `limit` jobs, newest first, after the newest `skip`."""
    newest_first = heapq.merge(*map(reversed, groups), key=SUBMISSION_ORDER, reverse=True)
    return [job.summary() for job in islice(newest_first, skip, skip + limit)]


def _texts_of(job: JobRecord | EvictedJob) -> list[str]:
    return [job.id, _name_of(job), job.command, job.searchable_reason]


def _name_of(job: JobRecord | EvictedJob) -> str:
    return job.name if isinstance(job, EvictedJob) else job.spec.name


def _state_of(job: JobRecord | EvictedJob) -> str:
    return job.state if isinstance(job, EvictedJob) else job.state.state
