"""Serves in-memory snapshots to an attempt's other nodes over TCP, on the same port number as the UDP pings.

The protocol is defined in zrun.core.ipc.peer_snapshots. Data goes from the shim's files to the socket with sendfile.
The files of the job's checkpoints are served in the same way, for nodes that do not share their directory.

After an exchange of nonces, each message is authenticated with the attempt's key. A client can ask for the list of
snapshots, for a file's size, or for a range of its bytes. Each rank has two snapshot files, its *slots*, which it
overwrites in turn. A slot is complete once it has its *seal*, a checksum.
"""

import asyncio
import os
import secrets
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from zrun.core.ipc import snapshots
from zrun.core.ipc.peer_snapshots import (
    CALL,
    HELLO,
    MAGIC,
    MAX_MESSAGE_BYTES,
    MESSAGE_HEADER,
    WRITER_STARTING,
    MessageCodec,
    PeerSnapshot,
    encode_snapshots,
    key_id,
)
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, SealedSlot

_IDLE_TIMEOUT_S: Final = 600.0
"""Idle timeout. It is long because a restoring rank also reads from other sources."""
_HANDSHAKE_TIMEOUT_S: Final = 10.0


@dataclass(slots=True)
class SnapshotCatalog:
    """One job's snapshots on this node. `folder` is its shim's /proc/PID/fd."""

    key: str
    """The attempt's secret, which authenticates the messages."""
    folder: str
    checkpoints: Path | None = None
    writer_status: Path | None = None
    """The status file of the process that writes this node's snapshot to disk, while that *writer* is running."""
    _slots_by_seal: dict[str, SealedSlot] = field(default_factory=dict)
    """The slots of the last listing by their seals, so that their headers are not parsed again."""
    _listing_lock: threading.Lock = field(default_factory=threading.Lock)

    def listing(self) -> dict[str, Any]:
        """Return the answer to a request for the list."""
        with self._listing_lock:  # all nodes' writers ask at once, and each would parse the same headers
            copies = self.copies()
        return {"copies": encode_snapshots(copies), "writer": self._read_writer_status()}

    def _read_writer_status(self) -> str:
        path = self.writer_status
        if path is None:
            return ""
        try:
            return path.read_text() or WRITER_STARTING
        except OSError:
            return WRITER_STARTING

    def copies(self) -> list[PeerSnapshot]:
        """List the complete snapshots, both local and mirrored."""
        copies: list[PeerSnapshot] = []
        known = self._slots_by_seal
        self._slots_by_seal = {}
        for rank, paths in snapshots.list_snapshot_files(self.folder).items():
            for slot_name in SNAPSHOT_SLOTS:
                seal = snapshots.read_checksum(paths[slot_name]) if slot_name in paths else ""
                slot = known.get(seal) or (snapshots.read_sealed(paths[slot_name]) if seal else None)
                if slot is not None:
                    self._slots_by_seal[slot.seal] = slot
                    header = slot.header
                    name = snapshots.snapshot_file_name(rank, slot_name)
                    copies.append(
                        PeerSnapshot(name, rank, int(header["attempt"]), int(header["step"]), slot.bytes, slot.seal)
                    )
        return copies

    def path(self, name: str) -> Path | None:
        """Return the path of the named snapshot file, or None. A name with a slash is a file of a checkpoint."""
        if "/" in name:
            inside = not name.startswith("/") and ".." not in name.split("/")
            return self.checkpoints / name if inside and self.checkpoints else None
        rank, slot_name = snapshots.parse_label(name)
        file = snapshots.list_snapshot_files(self.folder).get(rank, {}).get(slot_name)
        return Path(file) if file is not None else None


class SnapshotServer:
    """One agent's read-only snapshot server."""

    def __init__(self) -> None:
        self._server: asyncio.Server | None = None
        self._catalogs: dict[str, SnapshotCatalog] = {}
        """The catalogs by key id, with which a client names an attempt's key without revealing it."""

    async def open(self, address: str, port: int) -> None:
        """Listen on all addresses of the family of `address`, since peers may use another one. Raises OSError."""
        wildcard = "::" if ":" in address else "0.0.0.0"  # noqa: S104 - a client without the key gets only a nonce
        self._server = await asyncio.start_server(self._handle_connection, wildcard, port, limit=MAX_MESSAGE_BYTES)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()

    def serve(
        self,
        folders: Mapping[str, str],
        checkpoints: Mapping[str, Path] | None = None,
        writers: Mapping[str, Path] | None = None,
    ) -> None:
        """Serve exactly these snapshot and checkpoint directories and writers' status files, by attempt key."""
        existing = {catalog.key: catalog for catalog in self._catalogs.values()}
        # Keep an unchanged catalog, because a new object would end its open connections.
        catalogs = [
            existing[key] if key in existing and existing[key].folder == folder else SnapshotCatalog(key, folder)
            for key, folder in folders.items()
        ]
        for catalog in catalogs:
            catalog.checkpoints = (checkpoints or {}).get(catalog.key)
            catalog.writer_status = (writers or {}).get(catalog.key)
        self._catalogs = {key_id(catalog.key): catalog for catalog in catalogs}

    async def _handle_connection(self, reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        try:
            nonce = secrets.token_bytes(16)
            client.write(HELLO.pack(MAGIC, nonce))
            call = await asyncio.wait_for(reader.readexactly(CALL.size), _HANDSHAKE_TIMEOUT_S)
            requested_id, client_nonce = CALL.unpack(call)

            catalog_id = requested_id.hex()
            catalog = self._catalogs.get(catalog_id)
            if catalog is not None:
                codec = MessageCodec(catalog.key, nonce + client_nonce)
                # The connection also ends once `serve` has withdrawn or replaced its catalog.
                while self._catalogs.get(catalog_id) is catalog and await self._answer(catalog, codec, reader, client):
                    pass
        except (OSError, ValueError, TypeError, KeyError, asyncio.IncompleteReadError):
            pass  # an invalid or disconnected client; a real peer retries
        except asyncio.CancelledError:
            pass  # the agent is exiting
        finally:
            client.close()

    async def _answer(
        self, catalog: SnapshotCatalog, codec: MessageCodec, reader: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> bool:
        """Answer one request. Return False to close the connection."""
        length, signature = MESSAGE_HEADER.unpack(
            await asyncio.wait_for(reader.readexactly(MESSAGE_HEADER.size), _IDLE_TIMEOUT_S)
        )
        request = codec.decode(signature, await reader.readexactly(length)) if length <= MAX_MESSAGE_BYTES else None
        if request is None:
            return False

        if request["do"] == "list":
            client.write(codec.encode(await asyncio.to_thread(catalog.listing)))
            await client.drain()
            return True

        path = catalog.path(str(request["name"]))
        if path is None:
            client.write(codec.encode({"error": f"no snapshot named {request['name']}"}))
            return True
        if request["do"] == "size":
            client.write(codec.encode({"bytes": path.stat().st_size}))
            return True
        return await _send(path, request, codec, client)


async def _send(path: Path, request: dict[str, Any], codec: MessageCodec, client: asyncio.StreamWriter) -> bool:
    """Send the range of `request["bytes"]` bytes that begins at `request["at"]`.

    Return False if the file shrank meanwhile. The connection is then closed, so that the client is not left waiting.
    """
    begin = int(request["at"])
    wanted = int(request["bytes"])
    with path.open("rb", buffering=0) as file:
        count = max(0, min(wanted, os.fstat(file.fileno()).st_size - begin))
        client.write(codec.encode({"bytes": count}))
        await client.drain()
        if not count:
            return True
        loop = asyncio.get_running_loop()
        return await loop.sendfile(client.transport, file, begin, count) == count
