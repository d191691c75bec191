"""Limits that uvicorn leaves to a proxy: request time, header size and the number of incomplete requests.

At the limit the oldest incomplete request is dropped, so idle connections cannot lock agents out. This module depends
on uvicorn internals: import it through http.py.
"""

import asyncio
from collections import OrderedDict
from typing import Any, Final

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

REQUEST_WITHIN_S: Final = 20.0
"""Time allowed from connecting, or from a request's first byte, to its last byte."""
LARGEST_HEAD: Final = 64 << 10
"""The limit, in bytes, for a request's first line and headers together."""
MAX_INCOMPLETE: Final = 2000
_TOO_LARGE: Final = b"HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"


class IncompleteRequests:
    """Connections without a whole request, oldest first."""

    def __init__(self, most: int = MAX_INCOMPLETE) -> None:
        self._max_connections = most
        self._connections: OrderedDict[LimitedHttp, None] = OrderedDict()

    def begins(self, connection: "LimitedHttp") -> None:
        """Record that a request has begun. If too many are then incomplete, abort the oldest one's connection."""
        self._connections[connection] = None
        self._connections.move_to_end(connection)
        if len(self._connections) > self._max_connections:
            oldest, _ = self._connections.popitem(last=False)
            oldest.abort()

    def ends(self, connection: "LimitedHttp") -> None:
        self._connections.pop(connection, None)


class LimitedHttp(HttpToolsProtocol):
    """An HTTP connection that enforces the limits.

    It extends the callbacks of uvicorn's parser. `_start_timeout` starts a timer that aborts the connection, and
    `_cancel_timeout` cancels it once the request is complete.
    """

    def __init__(self, unfinished: IncompleteRequests, **options: Any) -> None:
        super().__init__(**options)
        self._incomplete_requests = unfinished
        self._timeout: asyncio.TimerHandle | None = None
        self._header_bytes = 0
        """Bytes received of an incomplete request header."""

    def abort(self) -> None:
        self.transport.abort()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._start_timeout()

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_timeout()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        self._header_bytes += len(data)
        super().data_received(data)
        if self._header_bytes > LARGEST_HEAD and not self.transport.is_closing():
            self.transport.write(_TOO_LARGE)
            self.transport.close()

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self._start_timeout()

    def on_headers_complete(self) -> None:
        super().on_headers_complete()
        # What follows is a body, which has limits of its own. From so far below 0, it cannot reach LARGEST_HEAD.
        self._header_bytes = -(1 << 62)

    def on_message_complete(self) -> None:
        self._cancel_timeout()
        self._header_bytes = 0
        super().on_message_complete()

    def handle_websocket_upgrade(self) -> None:
        self._cancel_timeout()
        super().handle_websocket_upgrade()

    def _start_timeout(self) -> None:
        self._cancel_timeout()
        self._timeout = self.loop.call_later(REQUEST_WITHIN_S, self.abort)
        self._incomplete_requests.begins(self)

    def _cancel_timeout(self) -> None:
        if self._timeout is not None:
            self._timeout.cancel()
            self._timeout = None
        self._incomplete_requests.ends(self)
