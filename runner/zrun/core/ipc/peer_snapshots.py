"""The protocol and client for reading snapshots from another node's agent over TCP.

Each side first sends a nonce. Messages are then JSON, with an HMAC over both nonces, the message's sequence number and
its text. Snapshot data has no HMAC: the reader verifies it against digests that were computed with the snapshot and
obtained separately.

A rank needs this to resume from state that its own node does not hold. After HELLO and CALL, the requests are:

    {"do": "list"}                           -> {"copies": [PeerSnapshot, ...], "writer": ...}
    {"do": "size", "name"}                   -> {"bytes"}
    {"do": "read", "name", "at", "bytes"}    -> {"bytes"}, followed by that much raw data
"""

import contextlib
import hashlib
import hmac
import json
import secrets
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

HELLO: Final = struct.Struct("!4s16s")
"""The agent's first bytes: magic, nonce."""
CALL: Final = struct.Struct("!8s16s")
"""The client's reply: key id, nonce."""
MAGIC: Final = b"zrm1"
MESSAGE_HEADER: Final = struct.Struct("!I16s")
"""The message header: text length, HMAC."""
MAX_MESSAGE_BYTES: Final = 4 << 20
WRITER_STARTING: Final = "starting"
_TIMEOUT_S: Final = 20.0
_PREFERRED_READ_BYTES: Final = 16 << 20


class PeerMemoryError(OSError):
    """The peer is not an agent of this attempt, or lacks the requested file. The message names the peer."""


@dataclass(frozen=True, slots=True)
class PeerSnapshot:
    """A rank's complete snapshot on a peer. `name` is its file name, and `seal` is the checksum that identifies it."""

    name: str
    rank: int
    attempt: int
    step: int
    bytes: int
    seal: str


@dataclass(frozen=True, slots=True)
class PeerListing:
    """What a peer holds, and whether it is writing a snapshot to disk."""

    copies: list[PeerSnapshot]
    disk_write_plan_id: str = ""
    """Empty unless the peer is writing a snapshot to disk.

    It is WRITER_STARTING until the peer has planned which files to write, and then the id of that plan.
    """


@dataclass(frozen=True, slots=True)
class Peers:
    """The addresses of an attempt's agents by node rank, and the key for authenticating to them."""

    key: str
    nodes: Sequence[tuple[str, int]]
    siblings: Sequence[int] = ()
    """The other nodes on this node's host."""
    sibling_ranks: Sequence[int] = ()
    """Their ranks. Set only if the nodes have different numbers of ranks."""

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "Peers":
        """An empty string gives no peers."""
        fields: dict[str, Any] = json.loads(text) if text else {"key": "", "nodes": []}
        nodes = [(str(address), int(port)) for address, port in fields["nodes"]]
        return cls(fields["key"], nodes, tuple(fields.get("siblings", ())), tuple(fields.get("sibling_ranks", ())))


def key_for(attempt_key: str) -> str:
    """Derive the key for ranks, which grants access to snapshots and checkpoints only."""
    return hmac.new(attempt_key.encode(), b"memory", hashlib.sha256).hexdigest()


def key_id(key: str) -> str:
    """Return a public id by which an agent with several jobs selects the key."""
    return hashlib.sha256(b"name" + key.encode()).hexdigest()[:16]


class MessageCodec:
    """Signs and verifies the messages of one connection. Each is valid only at its position in the sequence."""

    def __init__(self, key: str, nonce: bytes) -> None:
        self._key = key.encode()
        self._nonce = nonce
        self._number = 0

    def encode(self, value: dict[str, Any]) -> bytes:
        """Encode and sign the next message."""
        text = json.dumps(value, separators=(",", ":")).encode()
        return MESSAGE_HEADER.pack(len(text), self._next_hmac(text)) + text

    def decode(self, received_hmac: bytes, text: bytes) -> dict[str, Any] | None:
        """Decode the next message. Return None if it fails authentication."""
        if not hmac.compare_digest(self._next_hmac(text), received_hmac):
            return None
        value = json.loads(text)
        return value if isinstance(value, dict) else None

    def _next_hmac(self, text: bytes) -> bytes:
        """Count one more message, and return its HMAC. Both directions share the count, because they take turns."""
        self._number += 1
        return hmac.new(self._key, self._nonce + self._number.to_bytes(8, "big") + text, hashlib.sha256).digest()[:16]


class PeerMemory:
    """A connection to another node's agent, for listing and reading its snapshots.

    Threads share it, and take turns for one request and its answer. Every method may raise OSError.
    """

    def __init__(self, address: str, port: int, key: str, timeout_s: float = _TIMEOUT_S) -> None:
        self._where = f"{address}:{port}"
        self._lock = threading.Lock()
        self._socket = socket.create_connection((address, port), timeout=timeout_s)
        try:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._codec = self._greet(key)
        except BaseException:
            self._socket.close()
            raise

    def _greet(self, key: str) -> MessageCodec:
        magic, peer_nonce = HELLO.unpack(self._receive_exactly(HELLO.size))
        if magic != MAGIC:
            raise PeerMemoryError(f"{self._where} is not a zrun agent")
        own_nonce = secrets.token_bytes(16)
        self._socket.sendall(CALL.pack(bytes.fromhex(key_id(key)), own_nonce))
        return MessageCodec(key, peer_nonce + own_nonce)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.close()

    def copies(self) -> list[PeerSnapshot]:
        """List the complete snapshots on the peer."""
        return self.listing().copies

    def listing(self) -> PeerListing:
        with self._turn():
            answer = self._ask({"do": "list"})
        return PeerListing([PeerSnapshot(**copy) for copy in answer["copies"]], answer.get("writer", ""))

    def size(self, name: str) -> int:
        with self._turn():
            return int(self._ask({"do": "size", "name": name})["bytes"])

    def read_into(self, name: str, view: memoryview, at: int) -> int:
        """Read from offset `at` and return the byte count, which is 0 at the end of the file."""
        with self._turn():
            count = int(self._ask({"do": "read", "name": name, "at": at, "bytes": len(view)})["bytes"])
            self._fill(view[:count])
        return count

    @contextlib.contextmanager
    def _turn(self) -> Iterator[None]:
        """Hold the connection for one request and its answer. A timeout closes it for all threads."""
        with self._lock:
            try:
                yield
            except TimeoutError:
                self.close()  # otherwise each waiting thread would sit out its own timeout
                raise

    def _ask(self, question: dict[str, Any]) -> dict[str, Any]:
        self._socket.sendall(self._codec.encode(question))
        length, received_hmac = MESSAGE_HEADER.unpack(self._receive_exactly(MESSAGE_HEADER.size))
        if length > MAX_MESSAGE_BYTES:
            raise PeerMemoryError(f"{self._where} sent an invalid response")
        answer = self._codec.decode(received_hmac, self._receive_exactly(length))
        if answer is None or "error" in answer:
            raise PeerMemoryError(
                f"{self._where}: {answer['error'] if answer else 'the response failed authentication'}"
            )
        return answer

    def _receive_exactly(self, count: int) -> bytes:
        buffer = bytearray(count)
        self._fill(memoryview(buffer))
        return bytes(buffer)

    def _fill(self, view: memoryview) -> None:
        while len(view):
            count = self._socket.recv_into(view)
            if not count:
                raise PeerMemoryError(f"{self._where} closed the connection")
            view = view[count:]


class PeerFile:
    """One file in a peer's memory, to be read like one of a checkpoint (zrun.core.storage.protocol.OpenFile)."""

    def __init__(self, memory: PeerMemory, name: str) -> None:
        self._memory = memory
        self._name = name
        self.bytes = memory.size(name)
        self.preferred_read_size = _PREFERRED_READ_BYTES

    def read_into(self, view: memoryview, at: int) -> int:
        return self._memory.read_into(self._name, view, at)


def encode_snapshots(copies: Sequence[PeerSnapshot]) -> list[dict[str, Any]]:
    return [asdict(copy) for copy in copies]
