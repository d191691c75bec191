"""Opens and reads snapshot files on any node. A remote file is named `FILE@NODE`."""

import hashlib
import json
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import cast

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.ipc.peer_snapshots import PeerFile, PeerMemory, Peers
from zrun.core.ipc.snapshots import SEAL, SlotHeader
from zrun.core.storage.local import LocalFile
from zrun.core.storage.protocol import OpenFile


class SnapshotFiles(ExitStack):
    """Opens local and remote snapshot files, and closes them on exit. `paths` has those of this node."""

    def __init__(self, paths: Mapping[str, str]) -> None:
        super().__init__()
        self._paths = paths
        self._peers: dict[int, PeerMemory] = {}

    def open(self, name: str) -> OpenFile:
        """Open a local file by its name, or `FILE@NODE` through that node's agent. Raises OSError."""
        file, _, node = name.partition("@")
        if node:
            return PeerFile(self._peer(int(node)), file)
        return LocalFile(self.enter_context(Path(self._paths[file]).open("rb", buffering=0)).fileno())

    def _peer(self, node: int) -> PeerMemory:
        if node not in self._peers:
            peers = Peers.from_json(env.get(env.PEERS))
            self._peers[node] = PeerMemory(*peers.nodes[node], peers.key)
            self.callback(self._peers[node].close)
        return self._peers[node]


def read_header(file: OpenFile, name: str, seal: str) -> SlotHeader:
    """Read and verify the header of a *slot*, the file that holds one snapshot. Raises CheckpointError or OSError.

    A slot consists of the tensors' bytes, the header as JSON, and a trailer of fixed size (SEAL) with the header's
    offset and SHA-256. `seal` is that digest from when the node listed its slots. The slot may have been reused since.
    """
    header_end = max(0, file.bytes - SEAL.size)
    # The padding lets even a truncated file be unpacked. Its digest then does not match.
    _, header_start, _, digest = SEAL.unpack(read_range(file, header_end, header_end + SEAL.size).ljust(SEAL.size))
    # Read the header only if the trailer is the expected one. Otherwise the text is empty, and `_verified` raises.
    text = read_range(file, header_start, header_end) if digest.hex() == seal and header_start <= header_end else b""
    return cast("SlotHeader", json.loads(_verified(text, name, seal)))


def read_range(file: OpenFile, start: int, end: int) -> bytes:
    """Return the bytes from `start` up to `end`, or fewer if the file ends before that."""
    data = bytearray(end - start)
    filled = 0
    while filled < len(data):
        count = file.read_into(memoryview(data)[filled : filled + file.preferred_read_size], start + filled)
        if not count:
            break
        filled += count
    return bytes(data[:filled])


def _verified(data: bytes, name: str, checksum: str) -> bytes:
    if hashlib.sha256(data).hexdigest() != checksum:
        raise CheckpointError(f"{name} has changed since its node listed it")
    return data
