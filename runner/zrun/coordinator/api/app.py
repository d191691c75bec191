"""Builds the coordinator's FastAPI application, which has all HTTP routes."""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Annotated, Any
from urllib.parse import parse_qs

from fastapi import APIRouter, FastAPI, Header, Query, Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response

from zrun.coordinator.api import errors
from zrun.coordinator.api.dashboard import dashboard_data_router
from zrun.coordinator.api.diagnostics import diagnostics_router
from zrun.coordinator.api.gateway import Gateway
from zrun.coordinator.api.job_commands import job_commands_router
from zrun.coordinator.api.job_queries import job_queries_router
from zrun.coordinator.api.metrics import Metrics
from zrun.coordinator.api.nodes import lease_router, nodes_router
from zrun.coordinator.api.openapi import DocumentedApp, DocumentedRoute
from zrun.coordinator.api.profiles import profiles_router
from zrun.coordinator.api.responses import ErrorResponse, Health, SessionScope
from zrun.coordinator.api.stream import ChangeFeed
from zrun.coordinator.api.workload_access import workload_guard
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.commands import Commands
from zrun.coordinator.server.auth import GRANT, STILL_AUTHORIZED, rate_limit_response, session_cookie
from zrun.coordinator.server.body_limit import limit_body
from zrun.coordinator.server.event_stream import Events, EventStream, event, to_json
from zrun.coordinator.server.hidden_secrets import hide_secrets
from zrun.coordinator.server.rate_limit import AuthRateLimiter
from zrun.coordinator.server.tokens import SESSION_S, Keys
from zrun.core.auth.tokens import LOCKED_OUT_PATH
from zrun.core.errors import NotFoundError
from zrun.core.lenient_json import parse_object

_LOGIN = (
    "<!doctype html><html lang=en><meta charset=utf-8><title>zrun</title><h1>zrun</h1>"
    "<form method=post action=/login><label>Token <input name=token type=password autofocus required></label> "
    "<button>Log in</button></form><p>`zrun token JOB` prints it.</p></html>"
)


def create_api(gateway: Gateway, commands: Commands, changes: ChangeFeed, routers: Sequence[APIRouter] = ()) -> FastAPI:
    """Return the application. It does not authenticate requests, so serve it only through `gateway.mount`.

    `routers` are extra routes, such as the dashboard's files.
    """
    cluster = gateway.cluster
    app = DocumentedApp(
        title="zrun coordinator",
        openapi_url="/api/openapi.json",
        docs_url=None,
        redoc_url=None,
        redirect_slashes=False,
    )

    errors.install(app)
    app.add_middleware(limit_body)
    # Responses to viewers, whose token is read-only, must not show what looks like a credential in a job's command.
    app.add_middleware(
        hide_secrets,
        secrets=lambda: frozenset(cluster.evicted.guessed_secrets).union(
            *(job.guessed_secrets for job in cluster.jobs.values())
        ),
    )

    for router in routers:
        app.include_router(router)
    for router in (
        job_queries_router(cluster),
        dashboard_data_router(cluster, changes),
        job_commands_router(commands),
        profiles_router(cluster),
        nodes_router(cluster, gateway.admission),
        lease_router(cluster),
        _stream_router(cluster, changes),
        login_router(gateway.keys, gateway.rate_limiter),
        _service_router(gateway),
        diagnostics_router(cluster),
    ):
        # The guard confines the token of a Kubernetes workload to that workload's own jobs and pods.
        app.include_router(router, dependencies=[workload_guard(cluster)])
    return app


def _stream_router(cluster: Cluster, changes: ChangeFeed) -> APIRouter:
    router = APIRouter(tags=["queries"], route_class=DocumentedRoute)

    async def events(job: str | None, after: int, allowed: Callable[[], bool]) -> Events:
        """Yield the status of `job`, or of all jobs, for each change since the feed's version `after`.

        `allowed` tells whether the client's credential is still valid. The stream ends once it is not.
        """
        record = cluster.find(job) if job else None
        if job and record is None:
            yield event("gone", to_json({"error": f"no job {job[:80]!r} on this coordinator"}))
            return
        async for changed in changes.changed(after, allowed):
            for version, name in changed:
                if (record is None or name == record.id) and (status := cluster.status(name)) is not None:
                    yield event("job", to_json(status), version)

    @router.get("/api/stream", response_class=EventStream)
    async def stream(
        request: Request,
        job: Annotated[str | None, Query(max_length=100)] = None,
        last_event_id: Annotated[str | None, Header(max_length=40)] = None,
    ) -> EventStream:
        """Stream `job` events that carry the status object (JobStatus).

        Each job is sent once, then at most twice a second when it changes.
        """
        # A browser that reconnects sends the id of its last event, which is the version that it has seen.
        after = int(last_event_id) if last_event_id and last_event_id.isascii() and last_event_id.isdigit() else 0
        return EventStream(events(job, after, request.scope[STILL_AUTHORIZED]))

    return router


def _service_router(gateway: Gateway) -> APIRouter:
    router = APIRouter(route_class=DocumentedRoute)
    metrics = Metrics(gateway.cluster)

    # This lists the nodes that came to join the job `name` without a valid token.
    @router.get(LOCKED_OUT_PATH, include_in_schema=False)
    async def locked_out(name: str = "") -> dict[str, list[str]]:
        return {"nodes": gateway.locked_out.nodes(name)}

    @router.get("/healthz", tags=["public"])
    async def healthz() -> Health:
        """Liveness check. Needs no token and reveals nothing about jobs."""
        return {"status": "ok"}

    @router.get("/metrics", tags=["queries"], response_class=PlainTextResponse)
    async def read_metrics() -> Response:
        return Response(await asyncio.to_thread(metrics.text), media_type="text/plain; version=0.0.4; charset=utf-8")

    @router.get("/api/{rest:path}", include_in_schema=False)
    async def nothing_here(rest: str) -> dict[str, Any]:
        raise NotFoundError(f"unknown route /api/{rest[:80]}", "/api/openapi.json lists all routes")

    return router


def login_router(keys: Keys, rate_limiter: AuthRateLimiter) -> APIRouter:
    """Return the routes that begin and end a browser's session."""
    router = APIRouter(route_class=DocumentedRoute)

    @router.get("/login", include_in_schema=False)
    async def login_page() -> HTMLResponse:
        return HTMLResponse(_LOGIN)

    @router.post(
        "/login",
        tags=["public"],
        status_code=204,
        responses={
            303: {"description": "A form login succeeded; redirects to the dashboard."},
            401: {"description": "Invalid token.", "model": ErrorResponse},
            429: {"description": "Too many invalid tokens.", "model": ErrorResponse},
        },
    )
    async def login(request: Request) -> Response:
        """Exchange a token, sent as the JSON key or form field `token`, for a session cookie."""
        is_form = request.headers.get("content-type", "").startswith("application/x-www-form-urlencoded")
        session = keys.new_session(_parse_token(await request.body(), is_form=is_form), time.time())
        if session is None:
            retry_after_s = rate_limiter.record_failure(
                request.client.host if request.client else "", "wrong token for the dashboard"
            )
            if retry_after_s:
                return rate_limit_response(retry_after_s)
            return errors.error_response(401, "invalid token", "`zrun token JOB` prints it")

        response = RedirectResponse("/", 303) if is_form else Response(status_code=204)
        response.set_cookie(
            keys.cookie_name,
            session,
            max_age=SESSION_S,
            path="/",
            httponly=True,
            samesite="strict",
            secure=request.url.scheme == "https",
        )
        return response

    @router.get("/api/session", tags=["queries"])
    async def session(request: Request) -> SessionScope:
        """Return the scope of the request's token or cookie, such as admin or viewer."""
        return {"scope": request.scope[GRANT].scope}

    @router.post("/logout", tags=["queries"], status_code=204)
    async def logout(request: Request) -> Response:
        """End the cookie's session, also for any copy of that cookie."""
        await asyncio.to_thread(keys.end_session, session_cookie(request.headers, keys) or "", time.time())
        response = Response(status_code=204)
        response.delete_cookie(keys.cookie_name, path="/", httponly=True, samesite="strict")
        return response

    return router


def _parse_token(body: bytes, *, is_form: bool) -> str:
    try:
        token = parse_qs(body.decode(), max_num_fields=10)["token"][0] if is_form else parse_object(body)["token"]
    except (ValueError, KeyError):
        return ""
    return token if isinstance(token, str) else ""
