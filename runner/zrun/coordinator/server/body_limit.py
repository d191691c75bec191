"""Limits the size of a request's body. Older versions of FastAPI accept an option for that, and ignore it."""

from typing import Final

from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

LARGEST_BODY: Final = 1 << 20
_TOO_LARGE: Final = "the request's body is larger than 1 MiB"


def limit_body(app: ASGIApp) -> ASGIApp:
    """Wrap `app`. A request gets status 413 as soon as it announces or has sent too large a body."""

    async def limited_app(scope: Scope, receive: Receive, send: Send) -> None:
        received = 0

        async def counting_receive() -> Message:
            nonlocal received
            message = await receive()
            received += len(message.get("body", b""))
            if received > LARGEST_BODY:
                raise HTTPException(413, _TOO_LARGE)
            return message

        announced = Headers(scope=scope).get("content-length", "") if scope["type"] == "http" else ""
        if announced.isdecimal() and float(announced) > LARGEST_BODY:  # int() refuses very long numbers
            await JSONResponse({"error": _TOO_LARGE, "hint": ""}, 413)(scope, receive, send)
        else:
            await app(scope, counting_receive, send)

    return limited_app
