"""Simulates thousands of agents in one process, each speaking the real protocol over its own socket.

They follow orders and report at the real rate, but run nothing. The WebSocket client is minimal (a zero mask, no tasks)
so that the coordinator dominates the measurement.
"""

import asyncio
import base64
import struct
import time
from collections.abc import Callable, Iterator
from typing import Final, cast

import msgspec

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import ROW, RankRow, RowFlag, pack_rows
from zrun.core.ipc.time_account import SEES_READS, SEES_WAITS, Account, Part, pack_accounts
from zrun.wire.frames import PROTOCOL, decode_down, encode
from zrun.wire.order import End, JobOrder, Order, PeerLists
from zrun.wire.report import CheckpointInfo, CommonAnswer, Doing, Hello, JobReport, NodeReport, Vitals
from zrun.wire.usage import NodeUsage, RankUsage

BINARY, PING, PONG = 0x82, 0x89, 0x8A
RANKS: Final = 8
_FLAGS: Final = RowFlag.ALIVE | RowFlag.STOPS_AT_STEP | RowFlag.STEPPING | RowFlag.RECORDER
_STEP_AT: Final = 8
"""Offset of the step in a packed row."""


class Agent(asyncio.Protocol):
    """`ordered(agent, job, order)` is called whenever an order changes."""

    def __init__(self, node: str, token: str, ordered: Callable[["Agent", str, JobOrder], None]) -> None:
        self.node, self._token, self._ordered = node, token, ordered
        self.transport: asyncio.Transport | None = None
        self.jobs: dict[str, JobReport] = {}
        self.orders: dict[str, JobOrder] = {}
        self.serial = self.obeyed = self.step = 0
        self.others = False
        """Agents with peers report more often."""
        self.stuck = False
        self._buffer = bytearray()
        self._open = False
        self._peer_lists = PeerLists()
        self._vitals = Vitals(cores=64, memory_bytes=1 << 40, memory_free_bytes=1 << 39, gpus=RANKS, host=node)
        self.joined: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport = cast("asyncio.Transport", transport)
        key = base64.b64encode(self.node.encode().ljust(16)[:16]).decode()
        transport.write(
            (
                f"GET /api/agents HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
                f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {key}\r\n"
                f"Authorization: Bearer {self._token}\r\n\r\n"
            ).encode()
        )

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if not self._open:
            head, end, rest = bytes(self._buffer).partition(b"\r\n\r\n")
            if not end:
                return
            assert head.startswith(b"HTTP/1.1 101"), head[:200]
            self._open, self._buffer = True, bytearray(rest)
            self._send(BINARY, encode(Hello(PROTOCOL, self.node, "b1", "simulated")))
            self.report()
            self.joined.set_result(None)
        for kind, payload in self._frames():
            if kind == PING:
                self._send(PONG, payload)
            elif kind == BINARY and isinstance(message := decode_down(payload), Order):
                self._obey(self._peer_lists.restore(message))

    def connection_lost(self, _exc: Exception | None) -> None:
        self.transport = None

    def stop_reading(self) -> None:
        """Simulate a hung agent."""
        assert self.transport
        self.stuck = True
        self.transport.pause_reading()

    def report(self) -> None:
        if self.transport is None or self.stuck:
            return
        self.serial += 1
        self.step += 1
        jobs = {name: _stepped(job, self.step) for name, job in self.jobs.items()}
        self._send(
            BINARY,
            encode(
                NodeReport(
                    self.node,
                    "b1",
                    self.serial,
                    self.obeyed,
                    jobs,
                    self._vitals,
                    time.time(),
                    address="127.0.0.1",
                )
            ),
        )

    def running(self, node_rank: int, attempt: int) -> JobReport:
        return JobReport(
            Doing.RUNNING,
            attempt,
            attempt,
            rows=_rows(node_rank * RANKS),
            resumed_step=0,
            total_steps=10**9,
            metrics={"loss": 1.0},
            master_port=0 if node_rank else 20000,
        )

    def _obey(self, order: Order) -> None:
        self.obeyed = max(self.obeyed, order.serial)
        changed = False
        for job, desired in order.jobs.items():
            if self.orders.get(job) != desired:
                self.orders[job] = desired
                changed = self._do(job, desired) or changed
                self._ordered(self, job, desired)
        if changed:
            self.report()

    def _do(self, job: str, desired: JobOrder) -> bool:
        if desired.release:
            return self.jobs.pop(job, None) is not None
        if desired.run is not None:
            self.others = desired.run.nnodes > 1
            self.jobs[job] = self.running(desired.run.node_rank, desired.run.attempt)
        elif desired.ending is not None and desired.ending.how is End.SAVE:
            self.jobs[job] = stop_gracefully(self.jobs[job], desired, self.step)
        else:
            self.jobs[job] = JobReport(Doing.IDLE, desired.attempt, desired.attempt, collected=desired.collect)
        return True

    def _send(self, kind: int, payload: bytes) -> None:
        assert self.transport
        size = len(payload)  # a mask of zeros leaves the payload as it is
        head = struct.pack("!BB", kind, 0x80 | size) if size < 126 else struct.pack("!BBH", kind, 0x80 | 126, size)
        self.transport.write(head + b"\0\0\0\0" + payload)

    def _frames(self) -> Iterator[tuple[int, bytes]]:
        while len(self._buffer) >= 2:
            kind, size, start = self._buffer[0], self._buffer[1] & 0x7F, 2
            if size >= 126:
                start = 4 if size == 126 else 10
                if len(self._buffer) < start:
                    return
                size = int.from_bytes(self._buffer[2:start], "big")
            if len(self._buffer) < start + size:
                return
            payload = bytes(self._buffer[start : start + size])
            del self._buffer[: start + size]
            yield kind, payload


def stop_gracefully(job: JobReport, desired: JobOrder, step: int) -> JobReport:
    """Return the report of a node at `step` that accepts every proposal, and then saves and stops at once."""
    ask = desired.common
    assert ask is not None
    if not ask.confirmed:
        answer = CommonAnswer(ask.sequence, ask.step or step + 1, agreed=bool(ask.step))
        return msgspec.structs.replace(job, doing=Doing.STOPPING, common=answer)
    saved = [CheckpointInfo(ask.step, "", f"step-{ask.step}", 1 << 30, 1.0)] if job.master_port else []
    return msgspec.structs.replace(job, doing=Doing.IDLE, stopped_at=ask.step, checkpoints=saved)


def _rows(first: int) -> bytes:
    return pack_rows(
        [
            RankRow(
                rank=rank,
                pid=1000 + rank,
                step=1,
                phase=Phase.STEP,
                batch=None,
                progress_age_s=0.02,
                phase_age_s=0.02,
                step_s=0.5,
                collectives_entered=100,
                coll_age_s=0.02,
                coll_op="all_reduce",
                cpu_cores_used=1.0,
                state="R",
                flags=_FLAGS,
                wait_share=0.1,
            )
            for rank in range(first, first + RANKS)
        ]
    )


def _stepped(job: JobReport, step: int) -> JobReport:
    rows = bytearray(job.rows)
    for at in range(_STEP_AT, len(rows), ROW.size):
        struct.pack_into("<Q", rows, at, step)
    if not rows:
        return job
    (first,) = struct.unpack_from("<I", rows)
    account = Account(SEES_READS | SEES_WAITS, step, float(step), (0.01 * step,) * len(Part))
    accounts = pack_accounts(dict.fromkeys(range(first, first + RANKS), account))
    of_ranks = (RankUsage(rank, (8 << 30) + step, 1 << 30, 100, 1024, 40 << 30) for rank in range(first, first + RANKS))
    usage = NodeUsage(tuple(of_ranks), 1 << 30, 1 << 36)
    return msgspec.structs.replace(job, rows=bytes(rows), accounts=accounts, usage=usage, metrics={"loss": 1.0 / step})
