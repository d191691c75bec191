"""A follower's clients at the moment when it takes over."""

import asyncio
from contextlib import closing
from types import SimpleNamespace
from urllib.parse import urlsplit

import structlog
import uvloop

from zrun.coordinator import follower
from zrun.coordinator.server.http import Listener

OLD_LEADER = "http://127.0.0.1:1"


class LoopWithoutSignals(uvloop.Loop):
    def add_signal_handler(self, *_):
        """Leave pytest's handlers in place."""


async def post(connection, token):
    """Return all that the server sends before it closes the connection."""
    reader, writer = connection
    with closing(writer):
        writer.write(f"POST /api/jobs HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {token}\r\n\r\n".encode())
        return (await reader.read()).decode()


def test_a_client_that_has_just_connected_still_gets_its_referral(tmp_path, monkeypatch):
    monkeypatch.setattr(follower, "POLL_S", 0.01)
    monkeypatch.setattr(follower, "DRAIN_S", 600)
    log = structlog.wrap_logger(structlog.ReturnLogger())
    store = SimpleNamespace(try_to_lead=lambda: False, leader=SimpleNamespace(address=OLD_LEADER, proof=""))

    async def take_over(listener):
        port = urlsplit(listener.address).port
        following = asyncio.create_task(follower.follow_leader(store, listener, log))
        slow_client = await asyncio.open_connection("127.0.0.1", port)
        # Connections are accepted in order, so this answer shows that the follower has the slow client's too.
        assert OLD_LEADER in await post(await asyncio.open_connection("127.0.0.1", port), listener.token)

        store.try_to_lead = lambda: True
        await asyncio.wait([following], timeout=0.5)  # enough for a follower that does not wait to hang up
        assert OLD_LEADER in await post(slow_client, listener.token)
        assert await following

    listener = Listener("127.0.0.1", 0, tmp_path / "token", None, log, plain_http=False)
    with closing(listener), asyncio.Runner(loop_factory=LoopWithoutSignals) as runner:
        runner.run(take_over(listener))
