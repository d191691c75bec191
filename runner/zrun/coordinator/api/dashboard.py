# ruff: noqa: FAST003 - {job} in a path is read by the dependency that finds the job
"""Routes for the dashboard: an event stream that scales to many ranks, and details on demand."""

import shlex
import time
from collections.abc import Callable
from contextlib import aclosing
from typing import Annotated, Final, cast

from fastapi import APIRouter, Query, Request
from fastapi import Path as InPath

from zrun.coordinator.api.dashboard_feed import DashboardFeed
from zrun.coordinator.api.job_queries import LARGEST_NUMBER, job_finder
from zrun.coordinator.api.openapi import DocumentedRoute
from zrun.coordinator.api.responses import AttemptExits, DashboardState, JobNodeList, JobSettings, RankList, TimeSeries
from zrun.coordinator.api.step_values import add_step_values
from zrun.coordinator.api.stream import ChangeFeed
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.server.auth import STILL_AUTHORIZED
from zrun.coordinator.server.event_stream import Events, EventStream, event, to_json
from zrun.core.errors import NotFoundError
from zrun.core.strings.text import escape_surrogates
from zrun.decisions.views.dashboard import group_rank_exits

MAX_WATCHED_JOBS: Final = 20
BEAT: Final = event("beat", "{}")
"""Lets a page tell a quiet server from a frozen one. A browser hides the keepalive comments from scripts."""
BEAT_S: Final = 2.0
_LATELY_S: Final = 60.0


def _may_have_changed_lately(record: JobRecord, now: float) -> bool:
    """Return whether a client may have missed a change of the job while it was opening its stream."""
    return record.state.ended_at is None or now - record.state.ended_at < _LATELY_S


def dashboard_data_router(cluster: Cluster, changes: ChangeFeed) -> APIRouter:
    router = APIRouter(tags=["dashboard"], route_class=DocumentedRoute)
    feed = DashboardFeed(cluster)
    cluster.on_forgotten.append(feed.forget)

    async def events_and_deletions(watched: set[str], allowed: Callable[[], bool]) -> Events:
        """Yield `events`, and tell of each job that is deleted meanwhile. The beat limits the delay."""
        forgotten: list[str] = []
        cluster.on_forgotten.append(forgotten.append)
        try:
            async with aclosing(events(watched, allowed)) as updates:
                async for update in updates:
                    yield update
                    while forgotten:
                        name = forgotten.pop()
                        if name not in cluster.jobs and name not in cluster.evicted.by_id:
                            yield event("gone", to_json({"job": name}))
        finally:
            cluster.on_forgotten.remove(forgotten.append)

    async def events(watched: set[str], allowed: Callable[[], bool]) -> Events:
        """Yield the details of the `watched` jobs, the summary of each job that changes, and a regular beat.

        A watched job gets its summary too, since a browser's tabs share one stream, and another may show the list.
        `allowed` tells whether the client's credential is still valid.
        """
        versions: dict[str, int] = {}  # of the unfinished jobs that have been sent
        sent_history_versions: dict[str, int] = {}
        sent_since_beat: set[str] = set()
        beat_at = time.monotonic()
        is_first_batch = True
        async for changed in changes.changed(allowed=allowed, idle_s=BEAT_S):
            due = {name: version for version, name in changed}
            is_beat_due = time.monotonic() - beat_at >= BEAT_S
            if is_beat_due:
                # Nothing marks a job as changed while its nodes are silent, but its view still changes with time.
                due = {name: versions[name] for name in versions.keys() - sent_since_beat} | due

            for name, version in due.items():
                versions.pop(name, None)
                record = cluster.jobs.get(name)
                if record is None:
                    continue  # the coordinator has forgotten the job while this loop was sending
                if not record.state.has_ended and record.state.attempts:
                    versions[name] = version
                sent_since_beat.add(name)
                if name in watched:
                    # The history is sent only if it has changed, and the live data every time.
                    history_version, history = feed.history_json(record)
                    if sent_history_versions.get(name) != history_version:
                        sent_history_versions[name] = history_version
                        yield event("story", history)
                    yield event("now", feed.live_json(record, version))
                # The first batch lists every job, changed or not.
                if not is_first_batch or _may_have_changed_lately(record, cluster.clock.now()):
                    yield event("line", to_json(record.summary()))
            is_first_batch = False

            if is_beat_due:
                beat_at = time.monotonic()
                sent_since_beat.clear()
                yield BEAT

    @router.get("/api/stream/page", response_class=EventStream)
    async def stream(
        request: Request,
        job: Annotated[list[str] | None, Query(max_length=MAX_WATCHED_JOBS)] = None,
    ) -> EventStream:
        """Stream dashboard updates, at most twice a second.

        Requested jobs get `story` (JobHistory) and `now` (LiveUpdate) events, starting with their current state. All
        jobs get `line` (JobSummary) events when they change, and `gone` with their `job` when they are deleted. An
        empty `beat` event comes every few seconds.
        """
        for name in job or ():
            cluster.find(name)  # restores an evicted job
        return EventStream(events_and_deletions(set(job or ()), request.scope[STILL_AUTHORIZED]))

    requested_job = job_finder(cluster)

    @router.get("/api/jobs/{job}/page")
    async def page(record: JobRecord = requested_job) -> DashboardState:
        """Return the data for the dashboard's first render."""
        return {"job": record.id, "story": record.views.history(), "now": feed.now(record)}

    @router.get("/api/jobs/{job}/settings")
    async def settings(record: JobRecord = requested_job) -> JobSettings:
        """Return the job's command and resolved job file as text."""
        from zrun.spec.write import to_yaml

        texts = {
            "command": shlex.join(record.redacted_spec.run),
            "workdir": record.spec.workdir,
            "run_dir": str(record.folder.root),
            "job_file": to_yaml(record.redacted_spec),
        }
        return cast("JobSettings", {"job": record.id, **escape_surrogates(record.redactor.value(texts))})

    @router.get("/api/jobs/{job}/ranks")
    async def ranks(
        record: JobRecord = requested_job,
        first: Annotated[int, Query(ge=0, le=LARGEST_NUMBER)] = 0,
        count: Annotated[int, Query(ge=1, le=1000)] = 100,
    ) -> RankList:
        return {"job": record.id, "ranks": feed.ranks(record, first, count)}

    @router.get("/api/jobs/{job}/nodes")
    async def nodes(record: JobRecord = requested_job) -> JobNodeList:
        return {"job": record.id, "nodes": feed.nodes(record)}

    @router.get("/api/jobs/{job}/series")
    async def series(record: JobRecord = requested_job) -> TimeSeries:
        """Return the data of the charts, in columns of equal length. Times are machine time."""
        return cast("TimeSeries", {"job": record.id, **record.chart_series.to_dict(), "hangs": record.views.hangs()})

    add_step_values(router, requested_job)

    @router.get("/api/jobs/{job}/attempts/{number}")
    async def attempt(
        number: Annotated[int, InPath(ge=1, le=LARGEST_NUMBER)], record: JobRecord = requested_job
    ) -> AttemptExits:
        """Return how the ranks of an attempt exited, grouping identical exits."""
        try:
            return {"job": record.id, "attempt": number, "ends": group_rank_exits(record.state, number)}
        except IndexError as error:
            raise NotFoundError(
                f"{record.id} has no attempt {number}", f"`zrun status {record.id}` lists them"
            ) from error

    return router
