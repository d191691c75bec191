"""Answers a launch's own requests without FastAPI: the job's status, and the commands that signals lead to.

So an embedded coordinator imports FastAPI only if someone asks for more, and a preemption never waits for that import.
Only well-formed requests with the admin token are answered here. The full API gets all others, and words the errors.
"""

import re
from signal import Signals
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

import msgspec
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zrun.coordinator.api.errors import response_for
from zrun.coordinator.commands import Commands
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.server.auth import GRANT
from zrun.coordinator.server.hidden_secrets import is_for_viewer
from zrun.core.errors import ZrunError

if TYPE_CHECKING:
    from zrun.coordinator.api.responses import CommandAccepted, StatusResponse

CATCHABLE_SIGNALS: Final = frozenset(name.removeprefix("SIG") for name in Signals.__members__) - {"KILL", "STOP"}
_PATH: Final = re.compile(r"/api/jobs/(?P<job>[^/]+)(?:/(?P<what>stop|preempt|save))?")
_LONGEST_BODY: Final = 99
"""In bytes. A launch sends only bodies such as {"signal": "TERM"} or {"now": true}."""


class _Body(msgspec.Struct, forbid_unknown_fields=True):
    signal: str | None = None
    now: bool | msgspec.UnsetType = msgspec.UNSET
    at_terminal: bool | msgspec.UnsetType = msgspec.UNSET


def serve_launch(commands: Commands, full_api: ASGIApp) -> ASGIApp:
    """Return an application for authenticated requests, which passes to `full_api` what it does not answer."""

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        route = _PATH.fullmatch(scope["path"]) if _is_from_admin(scope) else None
        record = commands.cluster.find(route["job"]) if route else None
        if route is None or record is None:
            await full_api(scope, receive, send)
            return

        command = route["what"]
        request = Request(scope, receive)
        if scope["method"] == "GET" and not command:
            await _json_response(job_status(record), 200)(scope, receive, send)
        elif scope["method"] == "POST" and command and _has_short_json(request):
            try:
                body = await request.body()
            except ClientDisconnect:
                return
            response = await _execute(commands, request, record, command, body)
            # A response is itself an ASGI application. Without one, the full API gets the request.
            responder = response or full_api
            await responder(scope, _replay(body, receive), send)
        else:
            await full_api(scope, receive, send)

    return app


def job_status(record: JobRecord) -> "StatusResponse":
    """Return the body of GET /api/jobs/JOB."""
    return {**record.views.status(), "secrets_missing": record.missing_secrets}


async def accept_command(
    commands: Commands, request: Request, record: JobRecord, what: str, **more: Any
) -> "CommandAccepted":
    """Journal a command, and return the body of the response. Raises ZrunError."""
    event_number = await commands.execute(record, what, _who(request), **more)
    return {"job": record.id, "event": event_number, "state": record.state.state, "reason": record.state.reason}


def _who(request: Request) -> str:
    """Return the name that the client gives, which is not verified, and its address unless that is this host."""
    name = unquote(request.headers.get("Zrun-Requested-By", ""))[:64]
    host = request.client.host if request.client else ""
    if name and name.isprintable():
        return name if host in {"", "127.0.0.1", "::1"} else f"{name} at {host}"
    return f"a client at {host}" if host else "a client"


def _is_from_admin(scope: Scope) -> bool:
    # Authentication has stored the token's rights under GRANT. A viewer needs the full API, which hides secrets.
    return scope["type"] == "http" and GRANT in scope and scope[GRANT].scope == "admin" and not is_for_viewer(scope)


def _has_short_json(request: Request) -> bool:
    length = request.headers.get("content-length", "")
    is_short = length.isdecimal() and float(length) <= _LONGEST_BODY  # int() refuses very long numbers
    return is_short and request.headers.get("content-type") == "application/json"


async def _execute(commands: Commands, request: Request, record: JobRecord, what: str, text: bytes) -> Response | None:
    """Carry out the command `what` and return the response, or None if the body is not one that a launch sends."""
    try:
        body = msgspec.json.decode(text, type=_Body)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    if (body.now is not msgspec.UNSET or body.at_terminal is not msgspec.UNSET) and what != "stop":
        return None  # only a stop has these fields
    if body.signal is not None and (body.signal not in CATCHABLE_SIGNALS or what == "save"):
        return None  # the signal must be one that a script can handle, and a save takes none

    options: dict[str, Any] = {"signal": body.signal} if body.signal else {}
    if body.at_terminal is not msgspec.UNSET:
        options["at_terminal"] = body.at_terminal
    what = "stop_now" if body.now is True else what
    try:
        accepted = await accept_command(commands, request, record, what, options=options)
    except ZrunError as error:
        return response_for(error)
    return _json_response(accepted, 202)


def _json_response(value: Any, status: int) -> Response:
    """Like the full API, this writes NaN as null."""
    return Response(msgspec.json.encode(value), status, media_type="application/json")


def _replay(body: bytes, receive: Receive) -> Receive:
    """Return a `receive` that delivers the consumed body once more, so that the full API can still read it."""
    unread: list[Message] = [{"type": "http.request", "body": body}]

    async def replaying() -> Message:
        return unread.pop() if unread else await receive()

    return replaying
