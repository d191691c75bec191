# ruff: noqa: FAST003, RUF012 - {job} in a path is read by the dependency that finds the job; pydantic copies defaults
"""Routes that submit and control jobs. A command is acknowledged once it is journaled."""

import asyncio
import os
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Any

from fastapi import APIRouter, Query, Request
from pydantic import AfterValidator, Field

from zrun.coordinator.api.agents import request_stacks
from zrun.coordinator.api.job_queries import job_finder
from zrun.coordinator.api.launch_routes import CATCHABLE_SIGNALS, accept_command
from zrun.coordinator.api.openapi import DocumentedRoute, RequestBody
from zrun.coordinator.api.responses import CommandAccepted, Forecasts, JobAccepted, SaveReport, StacksRequested
from zrun.coordinator.api.stacks import folder_of
from zrun.coordinator.cluster.forgetting import FORGET
from zrun.coordinator.commands import Commands, ConflictError
from zrun.coordinator.jobs.record import JobRecord
from zrun.decisions.views.command_forecast import forecast_restart, forecast_save, forecast_stop
from zrun.decisions.views.save_outcome import MARK_PATTERN, find_outcome, take_mark


class Submission(RequestBody):
    """A new job. `spec` has the format of spec.json; `secrets` are never written to disk."""

    spec: dict[str, Any]
    run_dir: str = Field(max_length=4000)
    env: dict[str, str] = {}
    secrets: dict[str, str] = {}
    fresh: bool = False


def _check_signal(name: str | None) -> str | None:
    if name is not None and name not in CATCHABLE_SIGNALS:
        raise ValueError("must name a signal that a process can catch, such as INT or USR1")
    return name


class _SignalBody(RequestBody):
    signal: Annotated[str | None, AfterValidator(_check_signal)] = None
    """What a script gets if zrun does not save for it; TERM by default."""
    killed_in_s: Annotated[float | None, Field(ge=0, le=1e9)] = None
    """When a scheduler is expected to kill the job. zrun plans its save by that, but does not enforce it."""


class StopBody(_SignalBody):
    now: bool = False
    at_terminal: bool | None = None
    """The request comes from Ctrl-C at a terminal, where the user can press it again."""


class PreemptBody(_SignalBody):
    within_s: Annotated[float | None, Field(ge=0, le=1e7)] = None


class ResumeBody(RequestBody):
    """`secrets` supplies values that the coordinator lost when it restarted."""

    options: dict[str, Any] = {}
    secrets: dict[str, str] = {}


class ForgetBody(RequestBody):
    unless_stored: bool = True
    """Refuse if the coordinator can still see the run directory."""


def job_commands_router(commands: Commands) -> APIRouter:
    router = APIRouter(prefix="/api/jobs", tags=["commands"], route_class=DocumentedRoute)
    requested_job = job_finder(commands.cluster)
    send_command = partial(accept_command, commands)

    @router.post("", status_code=201)
    async def submit(body: Submission) -> JobAccepted:
        record = await commands.submit(body.spec, body.run_dir, body.env, body.secrets, fresh=body.fresh)
        return {"job": record.id, "state": record.state.state, "reason": record.state.reason}

    @router.post("/{job}/stop", status_code=202)
    async def stop(
        request: Request, record: JobRecord = requested_job, body: StopBody | None = None
    ) -> CommandAccepted:
        """Stop the job after saving a checkpoint, or immediately with `now`."""
        return await send_command(request, record, "stop_now" if body and body.now else "stop", options=_options(body))

    @router.post("/{job}/restart", status_code=202)
    async def restart(request: Request, record: JobRecord = requested_job) -> CommandAccepted:
        return await send_command(request, record, "restart")

    @router.post("/{job}/resume", status_code=202)
    async def resume(
        request: Request, record: JobRecord = requested_job, body: ResumeBody | None = None
    ) -> CommandAccepted:
        body = body or ResumeBody()
        return await send_command(request, record, "resume", options=body.options, secrets=body.secrets)

    @router.post("/{job}/save", status_code=202)
    async def save(request: Request, record: JobRecord = requested_job) -> CommandAccepted:
        return await send_command(request, record, "save")

    @router.post("/{job}/preempt", status_code=202)
    async def preempt(
        request: Request, record: JobRecord = requested_job, body: PreemptBody | None = None
    ) -> CommandAccepted:
        within_s = body.within_s if body else None
        return await send_command(request, record, "preempt", within_s=within_s, options=_options(body))

    @router.post("/{job}/forget", status_code=202)
    async def forget(
        request: Request, record: JobRecord = requested_job, body: ForgetBody | None = None
    ) -> CommandAccepted:
        """Forget a finished job for good. No file is deleted."""
        root = record.folder.root
        if (body or ForgetBody()).unless_stored and await asyncio.to_thread(os.path.lexists, root):
            raise ConflictError(f"{root} still exists", f"run `zrun rm {record.id}` on a machine that has it")
        return await send_command(request, record, FORGET)

    @router.post("/{job}/stacks", status_code=202)
    async def stacks(record: JobRecord = requested_job) -> StacksRequested:
        """Request stack dumps of all ranks. GET the same path shortly afterwards to read them."""
        # The agents write the dumps into a new folder, which is named by the time to the millisecond.
        name = datetime.now(UTC).strftime("%Y%m%d-%H%M%S-%f")[:-3]
        nodes = request_stacks(commands.cluster, record.id, str(folder_of(record.folder) / name))
        if not nodes:
            raise ConflictError(f"no node of {record.id} is connected", f"zrun status {record.id}")
        return {"job": record.id, "taken": name, "nodes": nodes}

    _add_queries(router, requested_job)
    return router


def _add_queries(router: APIRouter, requested_job: Any) -> None:
    @router.get("/{job}/forecast")
    async def forecast(record: JobRecord = requested_job) -> Forecasts:
        """Say what a save, a restart or a stop would do now, or why the command line would refuse it."""
        status = record.views.status()
        return {
            "job": record.id,
            "attempt": status["attempt"],
            "save": forecast_save(status),
            "restart": forecast_restart(status),
            "stop": forecast_stop(status),
            "stop_now": forecast_stop(status, now=True),
            "save_mark": take_mark(status),
        }

    @router.get("/{job}/save")
    async def save_outcome(
        mark: Annotated[str, Query(pattern=MARK_PATTERN, max_length=1000)], record: JobRecord = requested_job
    ) -> SaveReport:
        """Return what has become of a save. `mark` is the forecast's `save_mark` from just before the request."""
        return {"job": record.id, **find_outcome(mark, record.views.status())}


def _options(body: _SignalBody | None) -> dict[str, Any]:
    return body.model_dump(include={"signal", "killed_in_s", "at_terminal"}, exclude_none=True) if body else {}
