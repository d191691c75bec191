# ruff: noqa: FAST003 - {job} in a path is read by the dependency that finds the job
"""Routes for the dashboard: an event stream that scales to many ranks, and details on demand."""

import shlex
from collections.abc import Callable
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


def dashboard_data_router(cluster: Cluster, changes: ChangeFeed) -> APIRouter:
    router = APIRouter(tags=["dashboard"], route_class=DocumentedRoute)
    feed = DashboardFeed(cluster)
    cluster.on_forgotten.append(feed.forget)

    async def events(watched: set[str], allowed: Callable[[], bool], *, is_past_first_batch: bool) -> Events:
        """Yield the details of the `watched` jobs, and a summary of any other job that changes.

        The first batch from `changes` lists every job, changed or not, so summaries are sent only after it.
        `allowed` tells whether the client's credential is still valid.
        """
        sent_history_versions: dict[str, int] = {}
        async for changed in changes.changed(allowed=allowed):
            for version, name in changed:
                record = cluster.jobs.get(name)
                if record is None:
                    continue  # the coordinator has forgotten the job while this loop was sending
                if name in watched:
                    # The history is sent only if it has changed, and the live data every time.
                    history_version, history = feed.history_json(record)
                    if sent_history_versions.get(name) != history_version:
                        sent_history_versions[name] = history_version
                        yield event("story", history)
                    yield event("now", feed.live_json(record, version))
                elif is_past_first_batch:
                    yield event("line", to_json(record.summary()))
            is_past_first_batch = True

    @router.get("/api/stream/page", response_class=EventStream)
    async def stream(
        request: Request,
        job: Annotated[list[str] | None, Query(max_length=MAX_WATCHED_JOBS)] = None,
    ) -> EventStream:
        """Stream dashboard updates, at most twice a second.

        Requested jobs get `story` (JobHistory) and `now` (LiveUpdate) events, starting with their current state. Other
        jobs get `line` (JobSummary) events when they change.
        """
        for name in job or ():
            cluster.find(name)  # restores an evicted job
        is_past_first_batch = not cluster.jobs  # with no jobs there is no initial batch to skip
        return EventStream(
            events(set(job or ()), request.scope[STILL_AUTHORIZED], is_past_first_batch=is_past_first_batch)
        )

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
        return cast("TimeSeries", {"job": record.id, **record.chart_series.to_dict()})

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
