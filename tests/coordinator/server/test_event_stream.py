"""The format of server-sent events, their keepalives, and their end."""

import asyncio
import math

import pytest

from zrun.coordinator.server import event_stream
from zrun.coordinator.server.event_stream import EventStream, event, to_json

PING = b": ping\n\n"


async def serve(events, on_body, gone):
    async def receive():
        await gone.wait()
        return {"type": "http.disconnect"}

    async def send(message):
        if message.get("body"):
            await on_body(message["body"])

    await EventStream(events)({"type": "http"}, receive, send)


def test_an_event_is_json_that_a_browser_parses():
    data = to_json({"loss": [math.nan, -math.inf, 1.5], "line": "a\nb"})
    assert event("job", data, 7) == 'event: job\ndata: {"loss": [null, null, 1.5], "line": "a\\nb"}\nid: 7\n\n'


def test_a_silent_stream_gets_keepalives_and_loses_no_event(monkeypatch):
    monkeypatch.setattr(event_stream, "KEEPALIVE_S", 0.001)
    bodies = []
    pinged_twice = asyncio.Event()

    async def events():
        await pinged_twice.wait()
        yield event("now", "1")

    async def on_body(body):
        bodies.append(body)
        if len(bodies) == 2:
            pinged_twice.set()

    asyncio.run(serve(events(), on_body, asyncio.Event()))
    assert bodies[:2] == [PING, PING]
    assert [body for body in bodies if body != PING] == [b"event: now\ndata: 1\n\n"]


@pytest.mark.parametrize("client_reads", [True, False])
def test_the_source_is_closed_when_the_client_has_gone(client_reads):
    gone = asyncio.Event()
    closed = asyncio.Event()

    async def events():
        try:
            yield event("now", "1")
            await asyncio.Event().wait()
        finally:
            closed.set()

    async def on_body(_body):
        gone.set()
        if not client_reads:
            await asyncio.Event().wait()

    async def main():
        source = events()  # held here, so that garbage collection does not close it
        await serve(source, on_body, gone)
        await asyncio.wait_for(closed.wait(), 10)

    asyncio.run(main())
