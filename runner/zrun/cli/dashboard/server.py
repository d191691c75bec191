"""The read-only web server of `zrun dashboard`, with the coordinator's pages, login and query routes."""

import asyncio
import json
import signal
import tempfile
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Annotated, Any, Final
from urllib.parse import quote

from fastapi import APIRouter, FastAPI, Query, Request
from starlette.responses import JSONResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send
from structlog.typing import FilteringBoundLogger

from zrun.cli.dashboard.catalog import RunCatalog
from zrun.client.lookup import Target
from zrun.coordinator.api import errors
from zrun.coordinator.api.app import login_router
from zrun.coordinator.api.dashboard import BEAT, MAX_WATCHED_JOBS
from zrun.coordinator.archive import ArchivedRun
from zrun.coordinator.logger import create_logger
from zrun.coordinator.server.auth import STILL_AUTHORIZED, AuthMiddleware
from zrun.coordinator.server.body_limit import limit_body
from zrun.coordinator.server.event_stream import Events, EventStream, event
from zrun.coordinator.server.hidden_secrets import hide_secrets
from zrun.coordinator.server.http import Listener
from zrun.coordinator.server.rate_limit import AuthRateLimiter
from zrun.coordinator.server.tokens import Keys
from zrun.core.auth import tokens
from zrun.core.errors import NotFoundError, ZrunError
from zrun.dashboard.pages import OPEN_PATHS, dashboard_router
from zrun.decisions.views.job_list import MAX_FILTER_LENGTH

HOST: Final = "127.0.0.1"
POLL_S: Final = 1.0


def serve(selected: Target | None, port: int, announce: Callable[[str, str], None]) -> None:
    """Serve until SIGINT or SIGTERM. `announce` receives the address and a login URL that opens `selected`."""
    log = create_logger()
    catalog = RunCatalog(selected, log)
    if selected is not None:
        catalog.page(selected)  # report an unreadable run in the terminal
    with tempfile.TemporaryDirectory() as temporary:  # the token is valid only for this process
        # The listener binds the port, without TLS, and creates an admin token. The browser gets a read-only token.
        listener = Listener(HOST, port, Path(temporary, "token"), None, log, plain_http=False)
    token = tokens.derive_scoped_token(listener.token, tokens.Grant(tokens.Scope.VIEWER))
    query = f"?job={quote(selected.job)}" if selected else ""

    async def run() -> None:
        stopping = asyncio.Event()
        server = listener.create_server(create_app(catalog, listener.keys, stopping, log))

        def stop() -> None:
            stopping.set()
            server.should_exit = True

        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop)
        # The token is in the fragment, which a browser does not send as a part of the URL.
        announce(listener.address, f"{listener.address}/login{query}#token={token}")
        await server.serve_until_stopped()

    with closing(listener):
        asyncio.run(run())


def create_app(catalog: RunCatalog, keys: Keys, stopping: asyncio.Event, log: FilteringBoundLogger) -> ASGIApp:
    """Return the authenticated application. Event streams end when `stopping` is set."""
    app = FastAPI(openapi_url=None, redirect_slashes=False)
    errors.install(app)
    app.add_middleware(limit_body)
    limiter = AuthRateLimiter(log)
    for router in (dashboard_router(), login_router(keys, limiter), _catalog_router(catalog, stopping)):
        app.include_router(router)
    app.router.routes.append(Route("/api/jobs/{path:path}", _JobQuery(catalog), methods=["GET"]))
    # `wrong` limits the rate of requests with a wrong token.
    return AuthMiddleware(hide_secrets(app, lambda: frozenset(catalog.secrets)), keys, HOST, OPEN_PATHS, wrong=limiter)


def _catalog_router(catalog: RunCatalog, stopping: asyncio.Event) -> APIRouter:
    router = APIRouter(prefix="/api")

    @router.get("/jobs")
    def jobs(
        limit: Annotated[int, Query(ge=1, le=1000)] = 200,
        skip: Annotated[int, Query(ge=0)] = 0,
        q: Annotated[str, Query(max_length=MAX_FILTER_LENGTH)] = "",
    ) -> dict[str, Any]:
        return {**catalog.summaries(skip, limit, q), "read_only": True}

    @router.get("/jobs/{job}/page")
    def page(job: str) -> dict[str, Any]:
        return catalog.page(catalog.find(job))

    async def events(names: list[str], allowed: Callable[[], bool]) -> Events:
        """Poll the pages of these jobs, and yield each part of a page that has changed.

        The parts are "story", a job's history, and "now", its current state. `allowed` tells whether the browser's
        token is still valid.
        """
        targets: dict[str, Target] = {}
        last_sent: dict[tuple[str, str], str] = {}
        while not stopping.is_set() and allowed():
            for name in names:
                try:
                    if name not in targets:
                        targets[name] = await asyncio.to_thread(catalog.find, name)
                    current = await asyncio.to_thread(catalog.page, targets[name])
                except ZrunError:
                    if (name, "now") in last_sent:  # the job was readable before
                        return  # the browser shows that its data is stale, and reconnects
                    continue  # the browser's separate request for the page reports the error

                for kind in ("story", "now"):
                    data = json.dumps(current[kind], separators=(",", ":"))
                    if last_sent.get((name, kind)) != data:
                        last_sent[name, kind] = data
                        yield event(kind, data)

            yield BEAT
            with suppress(TimeoutError):
                await asyncio.wait_for(stopping.wait(), POLL_S)

    @router.get("/stream/page", response_class=EventStream)
    async def stream(
        request: Request, job: Annotated[list[str] | None, Query(max_length=MAX_WATCHED_JOBS)] = None
    ) -> EventStream:
        return EventStream(events(job or [], request.scope[STILL_AUTHORIZED]))

    return router


class _JobQuery:
    """Passes a GET request for a job's resource to its coordinator or its archive."""

    def __init__(self, catalog: RunCatalog) -> None:
        self._catalog = catalog

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope)
        job, *parts = request.path_params["path"].split("/")
        # The parts go into another request's path, so refuse any such as `..`.
        if not all(part.isalnum() for part in parts):
            raise NotFoundError(f"unknown route {request.url.path[:80]}")
        target = await asyncio.to_thread(self._catalog.find, job)
        resource = "".join(f"/{part}" for part in parts)
        source = await asyncio.to_thread(self._catalog.query, target, resource, dict(request.query_params))
        # An archived run serves the request itself. Otherwise `source` is already the answer.
        app: ASGIApp = source.app if isinstance(source, ArchivedRun) else JSONResponse(source)
        await app(scope, receive, send)
