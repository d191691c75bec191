"""Mirrors the snapshots of a node on another host, so that losing it costs only the steps since.

A thread fetches that node's new snapshots of the current attempt, at the pace of decisions/mirror_pace.py. Only
periodic snapshots are mirrored, and of those only the shards that no other node holds: the others are holes in the
file. Under DDP, little remains.

Each rank has two snapshot files, its *slots*, which it overwrites in turn. A slot holds the data, a header, and last a
*seal*, the header's checksum, which marks it as complete. The source keeps training during a copy, so a mirror is
sealed only if the original's seal is unchanged afterwards.

One round is a *sync*. `Mirror.poll` starts it, and `sync_snapshots` does the work:

1. List the newest snapshot of each of the source's ranks, through PeerMemory, the client of its snapshot server.
2. Read the header of each snapshot that no local slot mirrors yet.
3. Copy its data into one of that rank's two local slots, which are files in the shim's memory. The other keeps the
   mirror whose original the source still holds.
4. Check the original's seal again, and seal the mirror.
"""

import asyncio
import hashlib
import json
import os
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any, BinaryIO, Final

from zrun.agent.decisions.mirror_pace import MirrorPace, judge_rate
from zrun.agent.decisions.mirror_placement import place_mirrors
from zrun.agent.shim.client import ShimClient
from zrun.core.host.syscalls import check_room
from zrun.core.ipc.peer_snapshots import PeerMemory, PeerMemoryError, PeerSnapshot, key_for
from zrun.core.ipc.snapshots import (
    SEAL,
    SLOT_MAGIC,
    SNAPSHOT_SLOTS,
    allocated_bytes,
    list_snapshot_files,
    pack_trailer,
    parse_label,
    read_sealed,
)
from zrun.wire.order import LaunchPlan

_PIECE_BYTES: Final = 16 << 20


@dataclass(frozen=True, slots=True)
class MirrorSource:
    """The node whose snapshots are mirrored here."""

    node: str
    address: str
    port: int
    key: str
    ranks: range
    attempt: int


def find_sources(plan: LaunchPlan, ranks_here: int) -> list[MirrorSource]:
    """Return the nodes whose mirrors this one holds. The port is 0 for one that serves no snapshots."""
    sources = []
    for source_node_rank, holder in place_mirrors(plan.peers).items():
        if holder == plan.node_rank:
            peer = plan.peers[source_node_rank]
            port = peer.port if plan.key else 0  # requests to a snapshot server need the job's key
            ranks = plan.ranks_of(source_node_rank, ranks_here)
            sources.append(MirrorSource(peer.node, peer.address, port, key_for(plan.key), ranks, plan.attempt))
    return sources


class Mirror:
    """Mirrors one node for one job. `allowed_bytes` returns the memory that it may use, and `warn` receives problems.

    One sync runs at a time, on a thread. Each attempt has its own `pace`, which only the event loop touches.
    """

    def __init__(self, allowed_bytes: Callable[[], int], warn: Callable[[str], None]) -> None:
        self.pace = MirrorPace()
        self._allowed_bytes = allowed_bytes
        self._warn = warn
        self._attempt = 0
        self._task: asyncio.Task[None] | None = None
        self._warned: set[type[Exception]] = set()

    def poll(self, source: MirrorSource, shim: ShimClient, kept_ranks: Collection[int], now: float) -> None:
        """Start a sync if one is due.

        It is called on every loop iteration. A sync frees the local files of all ranks other than the source's and
        `kept_ranks`.
        """
        if source.attempt != self._attempt:
            self._attempt = source.attempt
            self.pace = MirrorPace()
        if now < self.pace.sync_at or (self._task is not None and not self._task.done()):
            return
        self._task = asyncio.get_running_loop().create_task(self._sync(source, shim, kept_ranks, self.pace))

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _sync(
        self, source: MirrorSource, shim: ShimClient, kept_ranks: Collection[int], pace: MirrorPace
    ) -> None:
        loop = asyncio.get_running_loop()

        def on_copy() -> None:
            loop.call_soon_threadsafe(pace.copy_began, time.monotonic())

        try:
            result = await asyncio.to_thread(
                sync_snapshots, source, f"/proc/{shim.pid}/fd", kept_ranks, self._allowed_bytes, on_copy
            )
            if result.needs_files:
                shim.create_mirror_files(source.ranks)  # the files will exist by the next sync
        except InsufficientMemoryError as error:
            pace.lacked_memory(time.monotonic())
            self._warn_once(source, error)
        except SlowLinkError as error:
            pace.was_too_slow(str(error), time.monotonic())
            self._warn_once(source, error)
        except OverwrittenError:  # by a save, whose snapshot the next sync copies; the ranks must keep waiting
            pace.record_sync(None, time.monotonic())
        except OSError as error:  # no warning: if the peer is down, the coordinator reports that
            pace.failed(error.strerror or str(error), time.monotonic())
        else:
            pace.record_sync(result.step, time.monotonic())

    def _warn_once(self, source: MirrorSource, error: Exception) -> None:
        if type(error) not in self._warned:
            self._warned.add(type(error))
            self._warn(f"cannot mirror the snapshots of node {source.node}: {error}")


class InsufficientMemoryError(Exception):
    """The node's memory budget has no room for the mirrors."""


class OverwrittenError(PeerMemoryError):
    """The source has replaced the snapshot during the copy."""


class SlowLinkError(Exception):
    """The copy would take too long at the measured rate."""


@dataclass(frozen=True, slots=True)
class SyncResult:
    step: int | None = None
    """The step of the source's newest snapshot, if that is now mirrored for all its ranks."""
    needs_files: bool = False
    """Nothing was copied, because the local files must be created first."""


class _CopyLimits:
    """Ends the copy of a node's snapshot of `size` bytes once it exceeds the memory budget or is too slow."""

    def __init__(self, size: int, allowed_bytes: Callable[[], int], address: str) -> None:
        self.copied_bytes = 0
        self._size = size
        self._allowed_bytes = allowed_bytes
        self._address = address
        self._began_at = time.monotonic()

    def check(self) -> None:
        needed = len(SNAPSHOT_SLOTS) * self._size
        allowed = self._allowed_bytes()
        if needed > allowed:
            raise InsufficientMemoryError(f"they need {needed >> 20} MiB, and training can spare {allowed >> 20} MiB")

        reason = judge_rate(self.copied_bytes, self._size, time.monotonic() - self._began_at)
        if reason:
            raise SlowLinkError(f"{reason} from {self._address}")


@dataclass(frozen=True, slots=True)
class _Original:
    """A snapshot on the source node.

    Its file is laid out as follows, and `snapshot.seal` is the checksum in the last part:

        data (`size` bytes) | header (`text`, JSON) | SEAL (magic, `size`, the header's length and checksum)

    Suppose that the header has "spans": [[0, 10], [10, 30], [30, 40]] and "elsewhere": [1]. Another node then holds
    span 1 too, so the mirror copies bytes 0-10 and 30-40, and leaves a hole between them. Its header gains "absent":
    [1]. That changes the checksum, so "mirror_of" keeps the original's, by which the next sync recognizes the mirror.
    """

    snapshot: PeerSnapshot
    """The snapshot's entry in the source's listing: its file name, rank, step, size and seal."""
    header: dict[str, Any]
    size: int
    text: bytes
    """The header as it is stored."""

    def ranges(self) -> Iterator[tuple[int, int]]:
        """Yield the byte ranges that no other node holds."""
        elsewhere = {*self.header.get("elsewhere", ())}
        if not elsewhere:
            yield 0, self.size
            return

        # Consecutive spans that are all needed become one range.
        for is_absent, run in groupby(enumerate(self.header["spans"]), key=lambda pair: pair[0] in elsewhere):
            if not is_absent:
                spans = [span for _, span in run]
                yield spans[0][0], spans[-1][1]

    @property
    def needed(self) -> int:
        """The number of bytes that the mirror has to copy."""
        return sum(end - start for start, end in self.ranges())

    def trailer(self) -> bytes:
        """Return the mirror's header and seal. One with holes gets a header that lists them and names the original."""
        if absent := self.header.get("elsewhere"):
            return pack_trailer(self.header | {"absent": absent, "mirror_of": self.snapshot.seal}, self.size)
        return self.text + SEAL.pack(SLOT_MAGIC, self.size, len(self.text), bytes.fromhex(self.snapshot.seal))


def sync_snapshots(
    source: MirrorSource,
    folder: str,
    kept_ranks: Collection[int],
    allowed_bytes: Callable[[], int],
    on_copy: Callable[[], None] = lambda: None,
) -> SyncResult:
    """Fetch the source's new snapshots, blocking. If there are any, `on_copy` is called first.

    `folder` has the local slots. Those of `kept_ranks`, such as this node's own ranks, are never freed.

    Raises OSError or SlowLinkError. Raises InsufficientMemoryError if two snapshots of all the source's ranks need more
    than `allowed_bytes()`.
    """
    source_memory = PeerMemory(source.address, source.port, source.key)
    try:
        listing = source_memory.copies()
        newest = _newest_by_rank(listing, source)
        local_files = list_snapshot_files(folder)
        # At first, the shim has no files for the source's ranks.
        if newest.keys() - local_files.keys():
            return SyncResult(needs_files=True)

        local_slots = {rank: [local_files[rank][kind] for kind in SNAPSHOT_SLOTS] for rank in newest}
        unmirrored = [
            snapshot for rank, snapshot in newest.items() if snapshot.seal not in map(_original_seal, local_slots[rank])
        ]
        candidates = [_read_original(source_memory, snapshot) for snapshot in unmirrored]
        originals = [original for original in candidates if original is not None]
        # Until the source has a snapshot of this attempt, files from an earlier attempt may still be needed.
        if newest:
            _free_other_ranks(local_files, {*source.ranks, *kept_ranks})

        if originals:
            # The size of each rank's mirror: that of its new snapshot, or else what its slots hold now.
            sizes = {rank: max(map(allocated_bytes, paths)) for rank, paths in local_slots.items()}
            sizes |= {original.snapshot.rank: original.needed for original in originals}
            # A rank that has no snapshot yet is taken to be like the others.
            limits = _CopyLimits(len(source.ranks) * sum(sizes.values()) // len(sizes), allowed_bytes, source.address)
            limits.check()
            on_copy()
            held_seals = {snapshot.seal for snapshot in listing}
            for original in originals:
                slots = local_slots[original.snapshot.rank]
                target = min(slots, key=lambda path: (_original_seal(path) in held_seals, _recency(path)))
                _copy(source_memory, original, target, limits)
    finally:
        source_memory.close()

    # A step counts only if every rank has a snapshot of that step, and none of them was being overwritten.
    steps = {snapshot.step for snapshot in newest.values()}
    if len(newest) == len(source.ranks) and len(originals) == len(unmirrored) and len(steps) == 1:
        return SyncResult(steps.pop())
    return SyncResult()


def _newest_by_rank(listing: Collection[PeerSnapshot], source: MirrorSource) -> dict[int, PeerSnapshot]:
    """Return the newest snapshot that each of the source's own ranks has taken in this attempt."""
    newest: dict[int, PeerSnapshot] = {}
    for snapshot in listing:
        if snapshot.rank not in source.ranks or snapshot.attempt != source.attempt:
            continue
        _, kind = parse_label(snapshot.name)
        if kind in SNAPSHOT_SLOTS and (snapshot.rank not in newest or snapshot.step >= newest[snapshot.rank].step):
            newest[snapshot.rank] = snapshot
    return newest


def _original_seal(path: str) -> str:
    """Return the seal of the snapshot that a local slot mirrors, or "" if the slot is incomplete."""
    slot = read_sealed(path)
    return slot.header.get("mirror_of", slot.seal) if slot is not None else ""


def _recency(path: str) -> tuple[int, int]:
    """Return a key that sorts slots from old to new, with an incomplete one first."""
    slot = read_sealed(path)
    return (int(slot.header["attempt"]), int(slot.header["step"])) if slot is not None else (-1, -1)


def _read(source_memory: PeerMemory, name: str, at: int, count: int) -> bytes:
    view = memoryview(bytearray(count))
    return bytes(view[: source_memory.read_into(name, view, at)])


def _header_length(source_memory: PeerMemory, snapshot: PeerSnapshot) -> int | None:
    """Return the length of the snapshot's header, or None if its slot is being overwritten."""
    raw = _read(source_memory, snapshot.name, snapshot.bytes - SEAL.size, SEAL.size)
    if len(raw) < SEAL.size:
        return None
    magic, size, header_bytes, digest = SEAL.unpack(raw)
    file_bytes = size + header_bytes + SEAL.size
    is_unchanged = magic == SLOT_MAGIC and file_bytes == snapshot.bytes and digest.hex() == snapshot.seal
    return header_bytes if is_unchanged else None


def _read_original(source_memory: PeerMemory, snapshot: PeerSnapshot) -> _Original | None:
    """Return None if the snapshot is being overwritten."""
    if (header_bytes := _header_length(source_memory, snapshot)) is None:
        return None
    size = snapshot.bytes - SEAL.size - header_bytes
    text = _read(source_memory, snapshot.name, size, header_bytes)
    if hashlib.sha256(text).hexdigest() != snapshot.seal:
        return None
    return _Original(snapshot, json.loads(text), size, text)


def _copy(source_memory: PeerMemory, original: _Original, path: str, limits: _CopyLimits) -> None:
    """Replace the file with a mirror, or leave it empty."""
    with Path(path).open("r+b") as file:
        file.truncate(0)
        try:
            check_room(file.fileno(), original.needed)
            _transfer(source_memory, original, file, limits)
        except BaseException:
            file.truncate(0)
            raise


def _transfer(source_memory: PeerMemory, original: _Original, file: BinaryIO, limits: _CopyLimits) -> None:
    """The mirror is sealed last, and only if the original still is, so a partial copy is never valid."""
    buffer = memoryview(bytearray(min(_PIECE_BYTES, original.size)))
    for start, end in original.ranges():
        file.seek(start)
        while (at := file.tell()) < end:
            limits.check()
            count = source_memory.read_into(original.snapshot.name, buffer[: end - at], at)
            if not count:
                raise OverwrittenError("the snapshot is being overwritten")
            file.write(buffer[:count])
            limits.copied_bytes += count

    if _header_length(source_memory, original.snapshot) is None:
        raise OverwrittenError("the snapshot has been overwritten")
    file.seek(original.size)
    file.write(original.trailer())


def _free_other_ranks(files: Mapping[int, Mapping[str, str]], kept_ranks: Collection[int]) -> None:
    """Free the snapshots of ranks that have moved to other nodes."""
    for rank, kinds in files.items():
        if rank not in kept_ranks:
            for path in kinds.values():
                os.truncate(path, 0)
