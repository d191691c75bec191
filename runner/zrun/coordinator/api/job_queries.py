# ruff: noqa: FAST003 - {job} in a path is read by the dependency that finds the job
"""GET routes for job status, incidents, checkpoints, events and logs.

No request supplies a file path: jobs are looked up in memory, and paths are built from numbers and fixed names.
"""

import asyncio
from datetime import UTC, datetime
from typing import Annotated, Any, Final, Literal, cast

from fastapi import APIRouter, Depends, Query, Request
from fastapi import Path as InPath
from pydantic import Field

from zrun.coordinator.api import stacks
from zrun.coordinator.api.launch_routes import job_status
from zrun.coordinator.api.openapi import DocumentedRoute
from zrun.coordinator.api.responses import (
    BatchContents,
    CheckpointList,
    EventList,
    IncidentList,
    IncidentReport,
    JobList,
    LogLines,
    StackCapture,
    StatusResponse,
)
from zrun.coordinator.cluster.listing import select_jobs, summarize_page
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs import logs
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.jobs.run_files import evidence_texts
from zrun.coordinator.server.hidden_secrets import is_for_viewer
from zrun.core.errors import NotFoundError, UsageError
from zrun.core.storage.path import parse_location
from zrun.core.strings.formatting import format_timestamp
from zrun.core.strings.number_lists import parse_numbers
from zrun.core.strings.text import escape_surrogates
from zrun.decisions.views.job_list import MAX_FILTER_LENGTH
from zrun.decisions.views.schema import JobDescription
from zrun.formats.batches.lookup import look_up
from zrun.formats.checkpoint.directory import scan
from zrun.formats.logs.merge import Filter

MOST_LINES: Final = 10_000
LARGEST_NUMBER: Final = 1_000_000
_MANIFEST_KEYS: Final = ("attempt", "batch", "bytes", "saved_at", "world_size", "strategy")

Attempt = Annotated[int, Field(ge=1, le=LARGEST_NUMBER)] | Literal["all"] | None
Tail = Annotated[int, Query(ge=0, le=MOST_LINES)]
Level = Literal["debug", "info", "warning", "error", "critical"]


def job_finder(cluster: ClusterState) -> Any:
    """Return a dependency that resolves `{job}`: an id, a unique prefix, or a name (the latest such job).

    A route gives it as a parameter's default, and FastAPI then passes the JobRecord in that parameter.
    """

    async def find(job: str) -> JobRecord:
        record = cluster.find(job)
        if record is None:
            raise NotFoundError(f"no job {job[:80]!r} on this coordinator", "`zrun ls` lists all jobs")
        return record

    return Depends(find)


def job_queries_router(cluster: ClusterState) -> APIRouter:
    router = APIRouter(prefix="/api/jobs", tags=["queries"], route_class=DocumentedRoute)
    requested_job = job_finder(cluster)

    @router.get("")
    async def jobs(
        limit: Annotated[int, Query(ge=1, le=1000)] = 200,
        skip: Annotated[int, Query(ge=0, le=LARGEST_NUMBER)] = 0,
        q: Annotated[str, Query(max_length=MAX_FILTER_LENGTH)] = "",
        name: str | None = None,
        state: Annotated[str, Query(max_length=MAX_FILTER_LENGTH)] = "",
        matching: str | None = None,
    ) -> JobList:
        """List jobs, newest first. `total` counts all that match, and `skip` reaches the older ones.

        Each word of `q` must occur in the job's id, name, state, reason or command. `name` is a whole name, and `state`
        a list such as `FAILED,STOPPED`. `matching` selects the job with that id, or else the newest with that name, or
        else all whose ids begin so.
        """
        states = state.upper().split(",") if state else []
        groups = select_jobs(cluster, matching=matching, name=name, states=states, words=q)
        return {"jobs": summarize_page(groups, skip, limit), "total": sum(map(len, groups))}

    @router.get("/{job}")
    async def status(record: JobRecord = requested_job) -> StatusResponse:
        """Return the job's status.

        `secrets_missing` lists secrets lost in a coordinator restart; supply them on resume.
        """
        return job_status(record)

    @router.get("/{job}/incidents")
    async def incidents(record: JobRecord = requested_job) -> IncidentList:
        return {
            "job": record.id,
            "incidents": [record.views.incident(incident.number) for incident in record.state.incidents],
        }

    @router.get("/{job}/incidents/{number}")
    async def incident(
        number: Annotated[int, InPath(ge=1, le=LARGEST_NUMBER)], record: JobRecord = requested_job
    ) -> IncidentReport:
        """Return one incident with its evidence."""
        if number > len(record.state.incidents):
            raise NotFoundError(f"{record.id} has no incident {number}", f"`zrun incidents {record.id}` lists them")

        stack_evidence = await asyncio.to_thread(stacks.read_incident_stacks, record.folder.incident(number))
        texts = evidence_texts(record.state.incidents[number - 1])
        # The file also has each rank's state when the incident was opened, which the journal lacks.
        roll_call_file = record.folder.incident(number) / "roll-call.txt"
        stored_roll_call = await asyncio.to_thread(stacks.text_of, roll_call_file)
        texts["roll_call"] = stored_roll_call or texts["roll_call"]
        return cast("IncidentReport", {**record.views.incident(number), "job": record.id, **texts, **stack_evidence})

    @router.get("/{job}/stacks")
    async def newest_stacks(record: JobRecord = requested_job, or_none: bool = False) -> StackCapture:
        """Return the latest captured stacks, grouping identical ones.

        If there are none, the response is 404, or with `or_none` has a null `taken`.
        """
        capture = await asyncio.to_thread(stacks.newest, record.folder)
        if capture is None and or_none:
            return {"job": record.id, "taken": None, "ranks": {}, "groups": []}
        if capture is None:
            raise NotFoundError(f"no stacks of {record.id} have been captured", "POST to this path to capture them")
        return cast("StackCapture", {"job": record.id, **capture})

    _add_history(router, requested_job)
    _add_logs(router, requested_job)
    return router


def _add_history(router: APIRouter, requested_job: Any) -> None:
    @router.get("/{job}/checkpoints")
    async def checkpoints(record: JobRecord = requested_job) -> CheckpointList:
        """List the contents of the checkpoint directory, newest first."""
        folder = parse_location(record.spec.checkpoint.dir, record.folder.root)
        stored = await asyncio.to_thread(scan, folder, tensors=False)
        rows = [
            {
                "step": checkpoint.step,
                "state": checkpoint.state,
                "reason": checkpoint.reason,
                "tier": "disk",
                "name": checkpoint.path.name,
            }
            | {key: getattr(checkpoint.manifest, key, None) for key in _MANIFEST_KEYS}
            for checkpoint in stored
        ]
        return cast("CheckpointList", {"job": record.id, "checkpoints": rows})

    @router.get("/{job}/events")
    async def events(
        record: JobRecord = requested_job, tail: Tail = 200, after: Annotated[int, Query(ge=0, le=2**62)] = 0
    ) -> EventList:
        """List events and decisions, oldest first. `after` skips those up to that event number."""
        return {"job": record.id, "events": await asyncio.to_thread(_events, record, tail, after)}

    @router.get("/{job}/describe")
    async def describe(request: Request, record: JobRecord = requested_job) -> JobDescription:
        # A viewer, such as the dashboard, gets `redacted_spec`, in which credentials are masked.
        return record.views.describe(record.redacted_spec if is_for_viewer(request.scope) else record.spec)

    @router.get("/{job}/batches")
    async def batches(
        record: JobRecord = requested_job,
        step: Annotated[int | None, Query(ge=1, le=2**62)] = None,
        batch: Annotated[str | None, Query(max_length=80)] = None,
    ) -> BatchContents:
        """List the samples of a batch, selected by step (default: the latest) or batch id."""
        if step is not None and batch is not None:
            raise UsageError("step and batch are mutually exclusive")
        return cast("BatchContents", {"job": record.id, **await asyncio.to_thread(_batch, record, step, batch)})


def _add_logs(router: APIRouter, requested_job: Any) -> None:
    @router.get("/{job}/logs")
    async def read_logs(
        record: JobRecord = requested_job,
        attempt: Attempt = None,
        rank: Annotated[str | None, Query(max_length=8000)] = None,
        stream: Literal["stdout", "stderr"] | None = None,
        tail: Tail = 200,
        grep: Annotated[str | None, Query(max_length=200)] = None,
        level: Level | None = None,
        since: Annotated[str | None, Query(max_length=40)] = None,
        node: Annotated[str | None, Query(max_length=253)] = None,
        first_error: bool = False,
        follow: bool = False,
        after: Annotated[str, Query(max_length=logs.LONGEST_CURSOR)] = "",
        from_start: bool = False,
        page: Annotated[str, Query(max_length=logs.LONGEST_CURSOR)] = "",
    ) -> LogLines:
        """Return log lines, oldest first, by default for all ranks of the latest attempt.

        These are the last `tail` lines that match, or with `from_start` the first. If a part of the logs is unread, the
        response has `next_page`: repeat the request with that as `page`. `stopped_early` says that the search has
        reached its limit for one request before it had found `tail` lines.

        `attempt` is a number or `all`. With `follow`, the response has a cursor. Pass it as `after` to get newer lines,
        including those of later attempts unless `attempt` is a number.
        """
        line_filter = Filter(
            ranks=frozenset(parse_numbers(rank, "rank")) if rank else None,
            node=node,
            level=level,
            earliest_timestamp=_parse_time(since) or "",
            grep=logs.compile_pattern(grep),
            stream=stream,
            longest_match=logs.LONGEST_MATCH,
        )
        number = None if attempt == "all" else attempt
        query = logs.LogQuery(tail, number, first_error, follow, after, from_start, page, all_attempts=attempt == "all")
        return await asyncio.to_thread(_lines, record, query, line_filter)


def _batch(record: JobRecord, step: int | None, batch: str | None) -> dict[str, Any]:
    checkpoints = parse_location(record.spec.checkpoint.dir, record.folder.root)
    latest_step = int(record.views.status().get("step") or 1)
    return look_up(
        record.folder, checkpoints, list(record.state.quarantined), step=step, batch=batch, latest=latest_step
    )


def _lines(record: JobRecord, query: logs.LogQuery, line_filter: Filter) -> LogLines:
    blamed = {
        (incident.attempt, incident.verdict.rank)
        for incident in record.state.incidents
        if incident.verdict is not None and incident.verdict.rank is not None
    }
    page = logs.query_logs(record.folder, query, line_filter, blamed)
    return cast(
        "LogLines", {"job": record.id, **page, "lines": escape_surrogates(record.redactor.value(page["lines"]))}
    )


def _events(record: JobRecord, tail: int, after: int) -> list[dict[str, Any]]:
    newest_first: list[dict[str, Any]] = []
    for line in logs.read_backwards(record.folder.events):
        # An event's line has its number as `n`. A decision's line names the event that caused it.
        number = line.get("n", line.get("because"))
        if len(newest_first) >= tail or (isinstance(number, int) and number <= after):
            break
        newest_first.append(line)
    view: list[dict[str, Any]] = escape_surrogates(newest_first[::-1])
    return view


def _parse_time(text: str | None) -> str | None:
    """Convert RFC 3339 or Unix seconds to the timestamp format of log lines."""
    if not text:
        return None
    try:
        try:
            moment = datetime.fromtimestamp(float(text), UTC)
        except ValueError:
            moment = datetime.fromisoformat(text)
            moment = moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)
    except (ValueError, OverflowError, OSError) as error:
        raise UsageError(f"since={text[:40]!r} is not a valid time", "for example 2026-01-31T12:00:00Z") from error
    return format_timestamp(moment)
