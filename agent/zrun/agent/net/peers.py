"""Authenticated UDP pings between the agents of an attempt, on one port per agent.

A ping carries a fresh nonce. The reply echoes it with the *age*: the time since that agent's last contact with the
coordinator. Both carry an HMAC under the attempt's key, which prevents forgery and replay. UDP suits this because lost
pings are simply repeated and a dead node leaves no connection behind.
"""

import asyncio
import hashlib
import hmac
import secrets
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

from zrun.wire.order import LaunchPlan

MAGIC: Final = b"zrp1"
PING: Final = 1
PONG: Final = 2
_HEAD: Final = struct.Struct("!4sB8sHHI16s")
"""magic, kind, key id, node rank of the sender, of the receiver, age in ms, nonce; then the MAC."""
_MAC_BYTES: Final = 16
LARGEST_AGE_MS: Final = 0xFFFFFFFF
MAX_NONCES: Final = 8
"""Outstanding pings per peer. Replies to older ones are too late to count."""


@dataclass(frozen=True, slots=True)
class PeerGroup:
    """The nodes of one attempt in which this node takes part."""

    job: str
    plan: LaunchPlan

    @property
    def others(self) -> list[str]:
        return [peer.node for rank, peer in enumerate(self.plan.peers) if rank != self.plan.node_rank]


def _key_id_of(key: str) -> bytes:
    """Return the key id, which tells the receiver which attempt's key to use without revealing it."""
    return hashlib.sha256(b"id" + key.encode()).digest()[:8]


def _sign(key: str, head: bytes) -> bytes:
    return head + hmac.new(key.encode(), head, hashlib.sha256).digest()[:_MAC_BYTES]


class PeerPort(asyncio.DatagramProtocol):
    """Sends pings, and answers those of the other nodes.

    An answer carries `age_s()`, the time since this agent's last contact with the coordinator. A peer's answer is
    passed to `on_answer(job, node, age_s)`, so that decisions/partition.py can tell an outage from a partition.
    """

    def __init__(self, age_s: Callable[[], float], on_answer: Callable[[str, str, float], None]) -> None:
        self._age_s = age_s
        self._on_answer = on_answer
        self._transport: asyncio.DatagramTransport | None = None
        self._groups: dict[bytes, PeerGroup] = {}
        """The attempts for which this node answers, by key id."""
        self._pending: dict[tuple[bytes, int], list[bytes]] = {}
        """The nonces of the unanswered pings, by key id and node rank."""

    async def open(self, address: str) -> None:
        """Listen on all addresses of the family of `address`, since peers may use another one. Raises OSError."""
        if self._transport is None:
            loop = asyncio.get_running_loop()
            wildcard = "::" if ":" in address else "0.0.0.0"  # noqa: S104 - every datagram is authenticated
            self._transport, _ = await loop.create_datagram_endpoint(lambda: self, local_addr=(wildcard, 0))

    @property
    def port(self) -> int:
        """The port number, or 0 while closed."""
        return int(self._transport.get_extra_info("sockname")[1]) if self._transport is not None else 0

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()
            self._transport = None

    def serve(self, groups: Iterable[PeerGroup]) -> None:
        """Reply only for these attempts. A node that has left an attempt must appear absent from it."""
        self._groups = {_key_id_of(group.plan.key): group for group in groups if group.plan.key}
        self._pending = {
            (key_id, rank): nonces for (key_id, rank), nonces in self._pending.items() if key_id in self._groups
        }

    def ping(self, group: PeerGroup) -> None:
        """Ping every other node of the attempt."""
        plan = group.plan
        for rank, peer in enumerate(plan.peers):
            # Skip this node itself. A ping also needs an open port at both ends.
            if rank == plan.node_rank or not peer.port or self._transport is None:
                continue
            nonce = secrets.token_bytes(16)
            target = (_key_id_of(plan.key), rank)
            self._pending[target] = [*self._pending.get(target, []), nonce][-MAX_NONCES:]
            self._send(plan.key, PING, plan.node_rank, rank, age_ms=0, nonce=nonce, address=(peer.address, peer.port))

    def _send(
        self, key: str, kind: int, sender: int, receiver: int, age_ms: int, nonce: bytes, address: tuple[Any, ...]
    ) -> None:
        assert self._transport is not None
        self._transport.sendto(
            _sign(key, _HEAD.pack(MAGIC, kind, _key_id_of(key), sender, receiver, age_ms, nonce)), address
        )

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        if len(data) != _HEAD.size + _MAC_BYTES:
            return
        magic, kind, key_id, sender, receiver, age_ms, nonce = _HEAD.unpack(data[: _HEAD.size])
        group = self._groups.get(key_id)
        # Ignore another program's datagram, one for an attempt that this node has left, and one for another node.
        if magic != MAGIC or group is None or receiver != group.plan.node_rank:
            return

        key = group.plan.key
        peers = group.plan.peers
        if not hmac.compare_digest(_sign(key, data[: _HEAD.size]), data) or sender >= len(peers):
            return

        if kind == PING:
            own_age_ms = min(int(self._age_s() * 1000), LARGEST_AGE_MS)
            self._send(key, PONG, sender=receiver, receiver=sender, age_ms=own_age_ms, nonce=nonce, address=addr)
        elif kind == PONG and nonce in self._pending.get((key_id, sender), []):
            self._pending[key_id, sender].remove(nonce)
            self._on_answer(group.job, peers[sender].node, age_ms / 1000)

    def error_received(self, exc: Exception) -> None:
        """Ignore the error; the missing reply already marks the peer as unreachable."""
