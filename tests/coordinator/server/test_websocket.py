"""The WebSocket fast path never loses, duplicates or reorders frames, however the bytes are split."""

import asyncio
import random
from typing import Any

import pytest
import uvicorn
from uvicorn.server import ServerState
from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.uri import parse_uri

from zrun.coordinator.server.batching import MIN_CONNECTIONS, Batcher
from zrun.coordinator.server.protocols import FAST_PATH
from zrun.coordinator.server.websocket import AgentSocket

LARGEST = 70_000


class Wire:
    """A transport that keeps what is written; `paused` as the protocol wants it."""

    def __init__(self) -> None:
        self.sent, self.paused, self.closed = b"", False, False

    def write(self, data: bytes) -> None:
        self.sent += data

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False

    def close(self) -> None:
        self.closed = True

    def is_closing(self) -> bool:
        return self.closed

    def get_extra_info(self, _name: str, default: Any = None) -> Any:
        return default


class Served:
    """One connection whose application takes the short way and keeps, in order, what comes either way."""

    def __init__(self, connections: int = 1) -> None:
        self.heard: list[Any] = []
        self.rounds = Batcher(lambda: connections, lambda: None)
        self.wait_s = 0.0
        self.wire = Wire()
        config = uvicorn.Config(
            self._app,
            ws=AgentSocket,
            ws_max_size=LARGEST,
            ws_per_message_deflate=False,
            lifespan="off",
            interface="asgi3",
        )
        config.load()
        self.socket = AgentSocket(config=config, server_state=ServerState(), app_state={})
        self.client = ClientProtocol(parse_uri("ws://here/"))

    async def _app(self, scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "websocket.accept"})
        scope["extensions"][FAST_PATH].listen(self._take, self.rounds)
        while (message := await receive())["type"] == "websocket.receive":
            self.heard.append(message.get("bytes") or message.get("text"))
        self.heard.append(message["code"])

    def _take(self, frame: bytes) -> float:
        self.heard.append(frame)
        return self.wait_s

    async def connect(self) -> "Served":
        self.client.send_request(self.client.connect())
        self.socket.connection_made(self.wire)  # type: ignore[arg-type]
        self.socket.data_received(b"".join(self.client.data_to_send()))
        await asyncio.sleep(0.01)
        self.answered()
        return self

    def answered(self) -> list[Any]:
        """What the client reads; it has a parser of its own."""
        self.client.receive_data(self.wire.sent)
        self.wire.sent = b""
        return self.client.events_received()

    async def say(self, *sizes: int) -> None:
        """Cut at random places."""
        data = b"".join(self.client.data_to_send())
        while data:
            size = random.choice(sizes or (len(data),))
            self.socket.data_received(data[:size])
            data = data[size:]
            await asyncio.sleep(0)


@pytest.mark.parametrize("connections", [1, 2 * MIN_CONNECTIONS])
def test_frames_arrive_whole_and_in_order_however_the_bytes_are_cut(connections: int) -> None:
    async def run() -> None:
        one = await Served(connections).connect()
        sent = [bytes([n]) * size for n, size in enumerate([1, 125, 126, 300, 65_535, 65_536, 2])]
        for frame in sent:
            one.client.send_binary(frame)
            one.client.send_ping(b"?")
        await one.say(1, 3, 7, 1000, 30_000)
        one.rounds.work()
        assert one.heard == sent
        assert len([frame for frame in one.answered() if frame.opcode is Opcode.PONG]) == len(sent)

    asyncio.run(run())


def test_anything_but_a_whole_binary_frame_takes_the_default_path() -> None:
    async def run() -> None:
        one = await Served().connect()
        one.client.send_binary(b"first ", fin=False)
        one.client.send_continuation(b"and second", fin=True)
        one.client.send_text(b"text")
        one.client.send_close(1000)
        await one.say(5)
        await asyncio.sleep(0.01)
        assert one.heard == [b"first and second", "text", 1000]
        assert one.wire.closed

    asyncio.run(run())


@pytest.mark.parametrize(
    "bad",
    [
        b"\x82\x05abcdefgh",  # without a mask
        b"\x82\xff" + (LARGEST + 1).to_bytes(8, "big") + b"mask",
        b"\xf2\x81maskx",  # with bits that mean nothing
    ],
)
def test_a_protocol_violation_closes_the_connection(bad: bytes) -> None:
    async def run() -> None:
        one = await Served().connect()
        one.socket.data_received(bad)
        await asyncio.sleep(0.01)
        assert one.wire.closed
        assert one.heard in ([1002], [1009])

    asyncio.run(run())


def test_a_client_that_sends_too_much_is_paused() -> None:
    async def run() -> None:
        one = await Served().connect()
        one.wait_s = 0.05
        for text in (b"a", b"b", b"c"):
            one.client.send_binary(text)
        await one.say()
        assert (one.heard, one.wire.paused) == ([b"a"], True)
        one.wait_s = 0.0
        await asyncio.sleep(0.1)
        assert (one.heard, one.wire.paused) == ([b"a", b"b", b"c"], False)

    asyncio.run(run())


def test_an_immediate_send_is_a_normal_frame_and_respects_backpressure() -> None:
    async def run() -> None:
        one = await Served().connect()
        sent = [b"x" * size for size in (0, 125, 126, 65_535, 65_536)]
        assert all(one.socket.send_now(payload) for payload in sent)
        told = one.answered()
        assert all(isinstance(frame, Frame) and frame.opcode is Opcode.BINARY and frame.fin for frame in told)
        assert [frame.data for frame in told] == sent
        one.socket.pause_writing()
        assert not one.socket.send_now(b"later")

    asyncio.run(run())


def test_queued_frames_are_processed_before_their_connection_closes() -> None:
    async def run() -> None:
        one = await Served(2 * MIN_CONNECTIONS).connect()
        for text in (b"a", b"b"):
            one.client.send_binary(text)
            await one.say()
        assert one.heard == []
        one.socket.connection_lost(None)
        await asyncio.sleep(0)
        assert one.heard == [b"a", b"b", 1005]

    asyncio.run(run())
