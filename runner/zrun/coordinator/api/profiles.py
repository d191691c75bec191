# ruff: noqa: FAST003 - {job} in a path is read by the dependency that finds the job
"""The routes of `zrun profile`. A request and its replies are not journaled, so a restart forgets them."""

from datetime import UTC, datetime
from typing import Annotated, Final

import msgspec
from fastapi import APIRouter
from pydantic import Field

from zrun.coordinator.api.job_queries import job_finder
from zrun.coordinator.api.openapi import DocumentedRoute, RequestBody
from zrun.coordinator.api.responses import ProfileStatus
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.commands import ConflictError
from zrun.coordinator.jobs.record import JobRecord
from zrun.core.errors import NotFoundError
from zrun.core.ipc.profiles import MAX_STEPS
from zrun.decisions.transitions import TRAINING
from zrun.wire.order import Stacks
from zrun.wire.profile import PENDING, Profile, ProfileRequest

_KEPT: Final = 64
"""The number of requests that are remembered for each job."""


class ProfileBody(RequestBody):
    rank: Annotated[int, Field(ge=0)] = 0
    steps: Annotated[int, Field(ge=1, le=MAX_STEPS)] = 3


def profiles_router(cluster: Cluster) -> APIRouter:
    router = APIRouter(prefix="/api/jobs", tags=["commands"], route_class=DocumentedRoute)
    requested_job = job_finder(cluster)

    @router.post("/{job}/profile", status_code=202)
    async def request_profile(record: JobRecord = requested_job, body: ProfileBody | None = None) -> ProfileStatus:
        """Have a rank record its next steps with torch.profiler. GET the same path with `name` for the result."""
        body = body or ProfileBody()
        node = _node_of(cluster, record, body.rank)
        name = f"{datetime.now(UTC):%Y%m%d-%H%M%S-%f}"
        into = str(record.folder.root / "profiles" / name)
        # The message that asks an agent for stacks also carries requests for profiles.
        cluster.agent_links[node].send(Stacks(record.id, into, ProfileRequest(name, body.rank, body.steps)))

        record.profiles[name] = Profile(name, body.rank, node, "asked")
        if len(record.profiles) > _KEPT:
            del record.profiles[next(iter(record.profiles))]  # the oldest
        return _status(record.profiles[name])

    @router.get("/{job}/profile")
    async def read_profile(name: str, record: JobRecord = requested_job) -> ProfileStatus:
        """Return the state of a request, with the top operators once it is `done`."""
        if name not in record.profiles:
            raise NotFoundError(f"the coordinator knows no profile {name} of {record.id}", "ask for a new one")
        profile = record.profiles[name]
        # No reply can come, so report a failure instead of letting the caller wait.
        if profile.state in PENDING and (record.state.has_ended or profile.node not in cluster.agent_links):
            why = "the job has ended" if record.state.has_ended else f"{profile.node} is not connected"
            profile = msgspec.structs.replace(profile, state="failed", why=why)
        return _status(profile)

    return router


def _status(profile: Profile) -> ProfileStatus:
    status: ProfileStatus = msgspec.to_builtins(profile)
    return status


def _node_of(cluster: Cluster, record: JobRecord, rank: int) -> str:
    """Return the connected node that runs the rank. Raises ConflictError."""
    current = record.state.latest_attempt
    is_running = current is not None and record.state.stage in TRAINING
    by_node = cluster.node_table.rows(record.id, current.number, current.nodes) if current and is_running else None
    node_by_rank = {row.rank: node for node, rows in (by_node or {}).items() for row in rows}

    if node_by_rank and rank not in node_by_rank:
        raise ConflictError(f"{record.id} has no rank {rank}", f"its ranks are 0 to {max(node_by_rank)}")
    if node_by_rank.get(rank) not in cluster.agent_links:
        raise ConflictError(f"rank {rank} of {record.id} is not running", f"zrun status {record.id}")
    return node_by_rank[rank]
