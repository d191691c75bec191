"""Limits on request time, header size and the number of incomplete requests."""

import contextlib
import http.client
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import uvicorn

from zrun.coordinator.server import connections
from zrun.coordinator.server.connections import IncompleteRequests, LimitedHttp

WHOLE = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"


async def app(_scope: Any, receive: Any, send: Any) -> None:
    while (await receive()).get("more_body"):
        pass
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"ok"})


@pytest.fixture
def serve(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., int]]:
    """Gives the port."""
    with contextlib.ExitStack() as running:

        def begin(within_s: float = 60.0, most: int = 100) -> int:
            monkeypatch.setattr(connections, "REQUEST_WITHIN_S", within_s)
            unfinished = IncompleteRequests(most)
            listener = running.enter_context(socket.create_server(("127.0.0.1", 0)))
            server = uvicorn.Server(
                uvicorn.Config(
                    app,
                    http=lambda **more: LimitedHttp(unfinished, **more),
                    lifespan="off",
                    log_config=None,
                    ws="none",  # type: ignore[arg-type]
                    timeout_graceful_shutdown=1,
                )
            )
            thread = threading.Thread(target=lambda: server.run(sockets=[listener]))
            thread.start()
            running.callback(thread.join)
            running.callback(setattr, server, "should_exit", True)
            port: int = listener.getsockname()[1]
            return port

        yield begin


def connected(port: int, text: bytes = b"") -> socket.socket:
    one = socket.create_connection(("127.0.0.1", port), timeout=30)
    one.sendall(text)
    return one


def closed(one: socket.socket) -> bytes:
    """All that came until the other side closed."""
    found = b""
    try:
        while piece := one.recv(1000):
            found += piece
    except ConnectionResetError:
        pass
    return found


def read_response(one: socket.socket) -> tuple[int, bytes]:
    """The status and the body, which the server sends apart."""
    with http.client.HTTPResponse(one) as response:
        response.begin()
        return response.status, response.read()


@pytest.mark.parametrize(
    "begun",
    [b"", b"GET / HTTP/1.1\r\nHost", b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nab", WHOLE + b"G"],
)
def test_a_request_that_never_ends_costs_its_connection_after_a_while(serve: Any, begun: bytes) -> None:
    port = serve(within_s=1.0)
    began = time.monotonic()
    with connected(port, begun) as one:
        response = closed(one)
    assert time.monotonic() - began >= 0.99  # not early; the event loop's clock rounds to milliseconds
    assert response.endswith(b"ok") == begun.startswith(WHOLE)


def test_the_oldest_unfinished_request_is_evicted(serve: Any) -> None:
    port = serve(most=3)
    held = [connected(port) for _ in range(3)]
    with connected(port) as fourth:
        assert closed(held[0]) == b""
        fourth.sendall(WHOLE)
        assert read_response(fourth) == (200, b"ok")
    for one in held:
        one.close()


def test_a_large_body_does_not_count_against_the_header_limit(serve: Any) -> None:
    body = b"x" * 500_000
    with connected(serve(), b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 500000\r\n\r\n" + body) as one:
        assert read_response(one) == (200, b"ok")
        one.sendall(WHOLE)
        assert read_response(one) == (200, b"ok")
