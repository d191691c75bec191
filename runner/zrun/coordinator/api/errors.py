"""Maps exceptions to HTTP responses of the form `{"error": what happened, "hint": what to do}`."""

from typing import TYPE_CHECKING, Any, Final

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse

from zrun.coordinator.commands import ConflictError
from zrun.core.errors import NotAllowedError, NotFoundError, UsageError, ZrunError

if TYPE_CHECKING:
    from fastapi import FastAPI

_STATUSES: Final = ((NotFoundError, 404), (ConflictError, 409), (UsageError, 422), (NotAllowedError, 403))


def error_response(status: int, error: str, hint: str = "") -> JSONResponse:
    return JSONResponse({"error": error, "hint": hint}, status)


def response_for(error: ZrunError) -> JSONResponse:
    status = next((status for kind, status in _STATUSES if isinstance(error, kind)), 500)
    return error_response(status, str(error), error.hint)


def install(app: "FastAPI") -> None:
    from fastapi.exceptions import RequestValidationError  # launch_routes.py uses this module without FastAPI

    @app.exception_handler(ZrunError)
    async def zrun_error(_request: Request, error: ZrunError) -> JSONResponse:
        return response_for(error)

    @app.exception_handler(RequestValidationError)
    async def invalid_input(_request: Request, error: RequestValidationError) -> JSONResponse:
        """Report invalid fields without echoing their values, which may be secrets."""
        problems = []
        for problem in error.errors()[:10]:
            field = ".".join(map(_sanitize, problem["loc"]))
            problems.append(f"{field}: {problem['msg']}")
        return error_response(422, "; ".join(problems) or "invalid request")

    @app.exception_handler(HTTPException)
    async def http_error(_request: Request, error: HTTPException) -> JSONResponse:
        response = error_response(error.status_code, str(error.detail))
        response.headers.update(error.headers or {})
        return response

    @app.exception_handler(ClientDisconnect)
    async def disconnect(_request: Request, _error: ClientDisconnect) -> JSONResponse:
        """Handle a client that disconnected mid-request. This is not a server error and is not logged."""
        return error_response(400, "the client disconnected before the request was complete")


def _sanitize(part: Any) -> str:
    """Shorten a field name that the client has sent, and replace the characters that UTF-8 cannot encode."""
    return str(part)[:80].encode("utf-8", "replace").decode()
