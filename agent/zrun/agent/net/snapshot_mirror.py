"""Mirrors the snapshots of the previous node in the ring, so that losing it costs only the steps since.

Once a second, a thread fetches that node's new snapshots of the current attempt. Only periodic snapshots are mirrored.
"""

import asyncio
import mmap
import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.agent.shim.client import ShimClient
from zrun.core.host.memory import free_memory
from zrun.core.host.syscalls import resize_for_mapping
from zrun.core.ipc.peer_snapshots import PeerMemory, PeerSnapshot, key_for
from zrun.core.ipc.snapshots import (
    MAX_MEMORY_FRACTION,
    SNAPSHOT_SLOTS,
    list_snapshot_files,
    parse_label,
    read_checksum,
    read_sealed,
)
from zrun.wire.order import LaunchPlan

SYNC_INTERVAL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class MirrorSource:
    """The node whose snapshots are mirrored here."""

    node: str
    address: str
    port: int
    key: str
    ranks: range
    attempt: int


def find_source(plan: LaunchPlan, ranks_here: int) -> MirrorSource | None:
    """Return the previous node in the ring, or None if it has no snapshot server."""
    number = (plan.node_rank - 1) % plan.nnodes
    if plan.nnodes < 2 or not plan.key or not plan.peers[number].port:
        return None
    peer = plan.peers[number]
    ranks = plan.ranks_of(number, ranks_here)
    return MirrorSource(peer.node, peer.address, peer.port, key_for(plan.key), ranks, plan.attempt)


class Mirror:
    """Mirrors snapshots for one job. `warn` receives problems that prevent mirroring."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._task: asyncio.Task[None] | None = None
        self._synced_at = 0.0
        self.bytes = 0
        """Memory used by mirrored snapshots."""

    def poll(self, source: MirrorSource, shim: ShimClient, own: Collection[int], now: float) -> None:
        """Start a sync if one is due. Called on every loop iteration while `own`, the local ranks, are running."""
        if now < self._synced_at + SYNC_INTERVAL_S or (self._task is not None and not self._task.done()):
            return
        self._synced_at = now
        self._task = asyncio.get_running_loop().create_task(self._sync(source, shim, own))

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _sync(self, source: MirrorSource, shim: ShimClient, own: Collection[int]) -> None:
        folder = f"/proc/{shim.pid}/fd"
        try:
            if await asyncio.to_thread(sync_snapshots, source, folder, own):
                shim.memory(source.ranks)  # the files will exist by the next sync
            self.bytes = size(folder, source.ranks)
        except InsufficientMemoryError as error:
            self._warn(f"cannot mirror the snapshots of node {source.node}: {error}")
        except OSError:
            pass  # the peer is busy or down; the coordinator reports node failures


class InsufficientMemoryError(Exception):
    """There is not enough free memory to mirror a snapshot."""


def sync_snapshots(source: MirrorSource, folder: str, own: Collection[int]) -> bool:
    """Fetch the source's new snapshots, blocking. Return True if the local files must be created first.

    Raises OSError or InsufficientMemoryError.
    """
    memory = PeerMemory(source.address, source.port, source.key)
    try:
        newest: dict[int, PeerSnapshot] = {}
        for copy in memory.copies():
            if (
                copy.rank in source.ranks
                and copy.attempt == source.attempt
                and parse_label(copy.name)[1] in SNAPSHOT_SLOTS
            ):
                newest[copy.rank] = max(copy, newest.get(copy.rank, copy), key=lambda one: one.step)
        files = list_snapshot_files(folder)
        if newest.keys() - files.keys():
            return True
        for rank, copy in newest.items():
            if copy.seal not in {read_checksum(files[rank][kind]) for kind in SNAPSHOT_SLOTS}:
                _copy(memory, copy, min((files[rank][kind] for kind in SNAPSHOT_SLOTS), key=_age))
        if newest:
            _forget(files, {*source.ranks, *own})
    finally:
        memory.close()
    return False


def size(folder: str, ranks: Collection[int]) -> int:
    """Return the bytes that these ranks' snapshots use on this node."""
    return sum(
        Path(path).stat().st_size
        for rank, kinds in list_snapshot_files(folder).items()
        if rank in ranks
        for path in kinds.values()
    )


def _age(path: str) -> tuple[int, int]:
    one = read_sealed(path)
    return (int(one.header["attempt"]), int(one.header["step"])) if one is not None else (-1, -1)


def _copy(memory: PeerMemory, copy: PeerSnapshot, path: str) -> None:
    """Copy one snapshot. Its checksum is written last, so a partial copy is never valid."""
    handle = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.ftruncate(handle, 0)
        _check_free_memory(copy.bytes)
        resize_for_mapping(handle, copy.bytes)
        with mmap.mmap(handle, copy.bytes) as whole, memoryview(whole) as view:
            at = 0
            while at < copy.bytes:
                got = memory.read_into(copy.name, view[at:], at)
                if not got:
                    break  # it is being overwritten
                at += got
        if read_checksum(path) != copy.seal:
            os.ftruncate(handle, 0)
    except BaseException:
        os.ftruncate(handle, 0)
        raise
    finally:
        os.close(handle)


def _check_free_memory(wanted: int) -> None:
    free = free_memory()
    if wanted > MAX_MEMORY_FRACTION * free:
        raise InsufficientMemoryError(f"not enough memory for a {wanted >> 20} MiB snapshot ({free >> 20} MiB free)")


def _forget(files: Mapping[int, Mapping[str, str]], wanted: Collection[int]) -> None:
    """Free the snapshots of ranks that have moved to other nodes."""
    for rank, kinds in files.items():
        for path in kinds.values() if rank not in wanted else ():
            os.truncate(path, 0)
