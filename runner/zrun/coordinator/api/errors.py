"""Maps exceptions to HTTP responses of the form `{"error": what happened, "hint": what to do}`."""

from typing import Any, Final

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect
from starlette.responses import JSONResponse

from zrun.coordinator.commands import ConflictError
from zrun.core.errors import NotAllowedError, NotFoundError, UsageError, ZrunError

_STATUSES: Final = ((NotFoundError, 404), (ConflictError, 409), (UsageError, 422), (NotAllowedError, 403))


def install(app: FastAPI) -> None:
    app.add_exception_handler(ZrunError, _handle_zrun_error)
    app.add_exception_handler(RequestValidationError, _handle_invalid_input)
    app.add_exception_handler(HTTPException, _handle_http_error)
    app.add_exception_handler(ClientDisconnect, _handle_disconnect)


def error_response(status: int, error: str, hint: str = "") -> JSONResponse:
    return JSONResponse({"error": error, "hint": hint}, status)


async def _handle_disconnect(_request: Request, _error: Exception) -> JSONResponse:
    """Handle a client that disconnected mid-request. This is not a server error and is not logged."""
    return error_response(400, "the client disconnected before the request was complete")


async def _handle_zrun_error(_request: Request, error: Exception) -> JSONResponse:
    status = next((status for kind, status in _STATUSES if isinstance(error, kind)), 500)
    return error_response(status, str(error), getattr(error, "hint", ""))


async def _handle_invalid_input(_request: Request, error: Exception) -> JSONResponse:
    """Report invalid fields without echoing their values, which may be secrets."""
    problems = error.errors() if isinstance(error, RequestValidationError) else []
    text = "; ".join(f"{'.'.join(_sanitize(p) for p in one['loc'])}: {one['msg']}" for one in problems[:10])
    return error_response(422, text or "invalid request")


def _sanitize(part: Any) -> str:
    return str(part)[:80].encode("utf-8", "replace").decode()


async def _handle_http_error(_request: Request, error: Exception) -> JSONResponse:
    if not isinstance(error, HTTPException):
        return error_response(500, "the coordinator failed")
    built = error_response(error.status_code, str(error.detail))
    built.headers.update(error.headers or {})
    return built
