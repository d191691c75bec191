"""The coordinator's outermost ASGI application: authenticates every request, then routes it.

An *embedded* coordinator, which serves a single job, should start without the slow import of FastAPI. So a request goes
to the first of these that applies:

1. The agents' WebSocket.
2. The gateway of a nested job, if the request is for one. Each torchrun in a job's shell script is such a *launch*.
3. The few routes that the launching command needs, such as status and stop (launch_routes.py).
4. The FastAPI application. The request waits until loading.py has built that and called `mount`.
"""

import asyncio
from collections.abc import Iterable
from typing import Final

from starlette.types import ASGIApp, Receive, Scope, Send

from zrun.coordinator.api.admission import Admission
from zrun.coordinator.api.agents import AGENTS_PATH, agents_endpoint
from zrun.coordinator.api.launch_routes import serve_launch
from zrun.coordinator.api.launches import choose_launch
from zrun.coordinator.commands import Commands
from zrun.coordinator.server.auth import AuthMiddleware
from zrun.coordinator.server.rate_limit import AuthRateLimiter
from zrun.coordinator.server.tokens import Keys
from zrun.core.auth.tokens import LOCKED_OUT_PATH

# Anyone can send a request without a token, so what `LockedOut` remembers of them is bounded.
_MAX_LOCKED_OUT: Final = 4096
_LONGEST_PATH: Final = 320


class LockedOut:
    """Remembers the nodes that came to join without a token, so that a waiting first node can say why they stay away.

    Such a node requests /api/locked-out/JOB_NAME/NODE and is refused like any stranger. Only that path is kept.
    """

    def __init__(self) -> None:
        self._nodes: dict[str, str] = {}
        """Node name -> the name of the job that it wanted to join."""

    def note(self, path: str) -> None:
        """Called with the path of each request that had no valid token."""
        if path.startswith(f"{LOCKED_OUT_PATH}/") and len(path) <= _LONGEST_PATH and len(self._nodes) < _MAX_LOCKED_OUT:
            name, _, node = path.removeprefix(f"{LOCKED_OUT_PATH}/").partition("/")
            if node and node.isprintable():
                self._nodes[node] = name

    def nodes(self, name: str) -> list[str]:
        """Return the nodes that wanted to join a job of this name."""
        return sorted(node for node, job_name in self._nodes.items() if job_name == name)


class Gateway:
    """Serves cases 1 to 3 at once, and holds other requests back until the FastAPI application has been imported.

    loading.py imports it in a thread: at the start or, in an embedded coordinator, once `api_requested` is set.
    `open_paths` need no token. `host` and `aliases` are the names to accept in the Host header.
    """

    def __init__(
        self, commands: Commands, keys: Keys, host: str, open_paths: Iterable[str] = (), aliases: Iterable[str] = ()
    ) -> None:
        cluster = commands.cluster
        self.cluster = cluster
        self.keys = keys
        self.admission = Admission(cluster, keys)
        self.rate_limiter = AuthRateLimiter(cluster.log)

        self.api_requested = asyncio.Event()
        self.api_mounted = asyncio.Event()
        self.launch_gateways: dict[str, Gateway] = {}
        """The gateways of the launches that this process serves for the job's command, by their ids."""

        self._api: ASGIApp | None = None
        self._basic_routes = serve_launch(commands, self._pass_to_api)
        """Serves case 3 above, and passes any other request on to FastAPI."""
        self._agents = agents_endpoint(cluster, self.admission)

        # The middleware passes authenticated requests to `route`, and counts wrong tokens in the rate limiter.
        self._auth = AuthMiddleware(self.route, keys, host, open_paths, wrong=self.rate_limiter, aliases=aliases)
        self._auth.accepts_agent_token = self.admission.accepts_agent_token
        self.locked_out = LockedOut()
        self._auth.on_reject = self.locked_out.note

    def mount(self, api: ASGIApp) -> None:
        """Serve the remaining routes with `api`."""
        self._api = api
        self.api_mounted.set()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._auth(scope, receive, send)

    async def route(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request that has been authenticated."""
        if scope["type"] == "websocket" and scope["path"] == AGENTS_PATH:
            await self._agents(scope, receive, send)
        elif launch := choose_launch(scope, list(self.launch_gateways)):
            await self.launch_gateways[launch].route(scope, receive, send)
        else:
            await self._basic_routes(scope, receive, send)

    async def _pass_to_api(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.api_requested.set()
        await self.api_mounted.wait()
        assert self._api is not None
        await self._api(scope, receive, send)
