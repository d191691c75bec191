"""Server-sent events. FastAPI has them only in versions that are newer than many training environments allow."""

import asyncio
import json
import math
from collections.abc import AsyncGenerator
from typing import Any, Final

from starlette.responses import StreamingResponse
from starlette.types import Receive, Scope, Send

from zrun.core.strings.text import map_leaves

KEEPALIVE_S: Final = 15.0
"""A proxy closes a connection that stays silent, so a comment is sent after this long without an event."""
_KEEPALIVE: Final = ": ping\n\n"
_HEADERS: Final = {"cache-control": "no-cache", "x-accel-buffering": "no"}

Events = AsyncGenerator[str]


def to_json(value: Any) -> str:
    """Return one line of JSON. It has null for NaN and infinity, which a browser would not parse."""
    return json.dumps(map_leaves(value, float, lambda number: number if math.isfinite(number) else None))


def event(name: str, data: str, event_id: int | None = None) -> str:
    """Return the text of an event. `data` is one line of JSON."""
    id_line = "" if event_id is None else f"id: {event_id}\n"
    return f"event: {name}\ndata: {data}\n{id_line}\n"


class EventStream(StreamingResponse):
    """Sends each event in one piece, and asks for the next only then. Closes `events` when the client has gone."""

    media_type = "text/event-stream"

    def __init__(self, events: Events, status_code: int = 200) -> None:
        self._chunks = _with_keepalives(events)
        super().__init__(self._chunks, status_code, _HEADERS)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await super().__call__(scope, receive, send)
        finally:
            await self._chunks.aclose()


async def _with_keepalives(events: Events) -> Events:
    """Yield the events, and a keepalive during each long wait.

    The next event is awaited as a task, because a timeout on the generator itself would cancel and end it.
    """
    while True:
        next_event = asyncio.ensure_future(anext(events, None))
        try:
            # `wait` returns (done, pending), and `done` is empty after a timeout.
            while not (await asyncio.wait({next_event}, timeout=KEEPALIVE_S))[0]:
                yield _KEEPALIVE
            if (text := next_event.result()) is None:
                return
            yield text
        except BaseException:
            # The client has gone, for example. A generator cannot be closed while a task is running it.
            if next_event.done():
                await events.aclose()
            else:
                next_event.cancel()  # ends `events` where it waits
            raise
