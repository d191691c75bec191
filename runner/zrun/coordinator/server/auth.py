"""Authentication and authorization, as ASGI middleware so that no route can omit them.

Checks the Host header (against DNS rebinding), the token or session cookie, its scope, and the origin of state-changing
browser requests. Adds security headers to every response.

"Scope" has two meanings here. The variable `scope` is ASGI's description of a request. A valid credential yields a
`Grant`, and `grant.scope` is its role, such as admin or viewer.
"""

import ipaddress
import socket
import time
from collections.abc import Callable, Iterable
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import cookie_parser
from starlette.responses import JSONResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zrun.coordinator.server.rate_limit import AuthRateLimiter
from zrun.coordinator.server.tokens import Keys, is_agent_request, is_allowed
from zrun.core.auth.tokens import Grant

OPEN_PATHS: Final = frozenset({"/healthz", "/login"})
LOOPBACK: Final = frozenset({"localhost", "127.0.0.1", "::1"})
CSP: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
)
HEADERS: Final = {
    "content-security-policy": CSP,
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",  # with no-referrer, browsers send `Origin: null` for our login form
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "x-frame-options": "DENY",
}
STILL_AUTHORIZED: Final = "zrun.still_known"
"""The key, in ASGI's scope, of a function that tells whether the credential is still valid. Streams must call it."""
GRANT: Final = "zrun.grant"
"""The key, in ASGI's scope, of the request's Grant. Open paths, join tokens and node credentials have none."""


class AuthMiddleware:
    """Rejects unauthorized requests. `open_paths` need no token; `host` is the address the server is bound to.

    `keys` verifies credentials, and `wrong` counts and limits the invalid ones. `aliases` are further names to accept
    in the Host header.
    """

    def __init__(
        self,
        app: ASGIApp,
        keys: Keys,
        host: str,
        open_paths: Iterable[str] = (),
        *,
        wrong: AuthRateLimiter,
        aliases: Iterable[str] = (),
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._app = app
        self._keys = keys
        self._rate_limiter = wrong
        self._open_paths = OPEN_PATHS | set(open_paths)
        self._host_names = LOOPBACK | {name.lower() for name in (host, socket.gethostname(), *aliases)}
        self._is_bound_to_all = host in {"0.0.0.0", "::"}  # noqa: S104 - compared with, not bound to
        self._wall = wall
        self.accepts_agent_token: Callable[[str], bool] = lambda _token: False
        """Recognizes tokens that are valid only for the agent endpoint, which then checks the node name."""
        self.on_reject: Callable[[str], None] = lambda _path: None
        """Is called with the path of each request that lacks a valid credential."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in {"http", "websocket"}:
            await self._app(scope, receive, send)
            return

        headers = Headers(scope=scope)
        refusal = self._refusal(scope, headers)
        with_headers = _with_headers(send)
        if refusal is None:
            scope[STILL_AUTHORIZED] = lambda: self._authenticate(headers)[0] is not None
            await self._app(scope, receive, with_headers)
        elif scope["type"] == "http":
            await refusal(scope, receive, with_headers)
        else:
            await _deny_socket(refusal, scope, receive, send)

    def _refusal(self, scope: Scope, headers: Headers) -> Response | None:
        """Return the response that refuses the request, or None if it may proceed."""
        if not self._host_known(headers.get("host", "")):
            hint = "use the coordinator's address, or start it with --allow-host NAME"
            return JSONResponse({"error": "unrecognized Host header", "hint": hint}, 421)

        method = scope.get("method", "GET")
        grant, by_cookie = self._authenticate(headers)
        # A browser may attach the cookie to a request that another page makes, so a cookie needs proof of origin.
        if method not in {"GET", "HEAD"} and not _is_same_origin(headers, needed=by_cookie):
            return JSONResponse({"error": "cross-origin requests are not allowed"}, 403)

        if scope["path"] in self._open_paths:
            return None
        # WebSockets are for agents, so a browser's cookie does not open one.
        is_browser_socket = by_cookie and scope["type"] == "websocket"
        if grant is not None and not is_browser_socket:
            if is_allowed(grant, scope["type"], method, scope["path"]):
                scope[GRANT] = grant
                return None
            error = f"a token with scope {grant.scope} is not allowed to do this"
            return JSONResponse({"error": error, "hint": "`zrun token` prints the admin token"}, 403)

        # A join token or a node's credential yields no grant, and is valid only for an agent's requests.
        if is_agent_request(scope["type"], method, scope["path"]) and self.accepts_agent_token(_bearer(headers)):
            return None
        return self._reject(scope, headers)

    def _reject(self, scope: Scope, headers: Headers) -> Response:
        """Reject a missing or invalid credential. Invalid tokens count towards the rate limit."""
        self.on_reject(scope["path"])
        if "authorization" in headers:
            peer = scope["client"][0] if scope.get("client") else ""
            # The wait is 0 while this address is below the limit.
            wait_s = self._rate_limiter.record_failure(peer, f"wrong token for {scope['path'][:100]}")
            if wait_s:
                return rate_limit_response(wait_s)
        elif scope.get("method") == "GET" and "text/html" in headers.get("accept", ""):
            # A browser has opened a page, so lead its user to the login form. A redirect keeps the URL's fragment.
            return RedirectResponse("/login", 303)
        hint = "send Authorization: Bearer TOKEN (see the file `token` in the run directory)"
        return JSONResponse({"error": "a token is needed", "hint": hint}, 401, {"www-authenticate": "Bearer"})

    def _authenticate(self, headers: Headers) -> tuple[Grant | None, bool]:
        """Return the request's valid credential, if any, and whether it came from the session cookie."""
        grant = self._keys.of_token(_bearer(headers), self._wall())
        if grant is not None:
            return grant, False

        cookie = session_cookie(headers, self._keys)
        session = self._keys.of_session(cookie, self._wall()) if cookie is not None else None
        return session, session is not None

    def _host_known(self, host_header: str) -> bool:
        name = _host_of(host_header)
        if name in self._host_names:
            return True
        if not self._is_bound_to_all:
            return False

        # A server that listens on all interfaces may be reached under any of the machine's addresses.
        try:
            ipaddress.ip_address(name)  # DNS rebinding needs a name, so IP addresses are safe
        except ValueError:
            return False
        return True


def session_cookie(headers: Headers, keys: Keys) -> str | None:
    # Other services on this host share the cookie header; their malformed cookies must not hide ours.
    return cookie_parser("; ".join(headers.getlist("cookie"))).get(keys.cookie_name)


def is_loopback(host: str) -> bool:
    """Whether binding to `host` stays on this machine."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _bearer(headers: Headers) -> str:
    scheme, _, token = headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def _host_of(host_header: str) -> str:
    """Return the host without its port, and without the brackets of an IPv6 address."""
    host_header = host_header.strip().lower()
    if host_header.startswith("["):
        return host_header[1:].partition("]")[0]
    return host_header.rpartition(":")[0] if host_header.count(":") == 1 else host_header


def rate_limit_response(wait_s: int) -> Response:
    """Return the 429 response for an address that sent too many invalid tokens."""
    hint = f"wait {wait_s} s; a valid token is accepted immediately"
    return JSONResponse({"error": "too many wrong tokens", "hint": hint}, 429, {"retry-after": str(wait_s)})


def _is_same_origin(headers: Headers, *, needed: bool) -> bool:
    """Return whether the request is same-origin. One without origin headers passes unless `needed` is set."""
    site = headers.get("sec-fetch-site")
    origin = headers.get("origin")
    if site is not None:
        return site == "same-origin"
    if origin is not None:
        return origin.partition("://")[2].lower() == headers.get("host", "").lower()
    return not needed


def _with_headers(send: Send) -> Send:
    async def sending(message: Message) -> None:
        if message["type"] == "http.response.start":
            headers = MutableHeaders(scope=message)
            for name, value in HEADERS.items():
                headers.setdefault(name, value)
            headers.setdefault("cache-control", "no-store")
        await send(message)

    return sending


async def _deny_socket(refusal: Response, scope: Scope, receive: Receive, send: Send) -> None:
    """Refuse a WebSocket with the HTTP response, if the server can, or else with code 1008 (policy violation)."""
    if "websocket.http.response" in scope.get("extensions", {}):
        await refusal(scope, receive, adapt_send_for_websocket(send))
    else:
        await send({"type": "websocket.close", "code": 1008, "reason": "a token is needed"})


def adapt_send_for_websocket(send: Send) -> Send:
    """Return a `send` through which an ordinary HTTP response can refuse a WebSocket handshake."""

    async def sending(message: Message) -> None:
        kind = message["type"]
        if "headers" in message:
            # uvicorn adds the length. Older versions add a second one, and the agent could not read the refusal.
            message = {**message, "headers": [pair for pair in message["headers"] if pair[0] != b"content-length"]}
        await send({**message, "type": kind if kind.startswith("websocket.") else f"websocket.{kind}"})

    return sending
