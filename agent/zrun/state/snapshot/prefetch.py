"""Verifies and maps the snapshot that a rank will restore, and fetches what is on other nodes, during its set-up.

The restore then only copies those shards. It never waits for the prefetch, and reads the others as it would without.
This module must not import torch.

A verified shard stays trustworthy because:

- Whatever rewrites a slot removes its seal first. The seal, size and modification time are compared before and after
  each copy. A shard that has changed before its copy is read and verified again; a change during the copy is an error.
- Only the copy to a device or a strided tensor touches a mapping. Everything else uses read(), which is as fast and
  cannot raise SIGBUS. So the agent may empty a slot at any time during the set-up.
- From its first copy on, a slot is locked against the agent. No rank writes a snapshot before all have restored.
"""

import ctypes
import encodings.idna  # noqa: F401 - connecting would import it on the thread, while the script changes sys.path
import fcntl
import mmap
import os
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.checkpoint.digest import Check
from zrun.core.errors import CheckpointError
from zrun.core.host.syscalls import address_of, prefault, prefer_huge_pages
from zrun.core.ipc.heartbeat import RankMemory
from zrun.core.ipc.snapshots import SEAL, SLOTS, SlotHeader, label, list_snapshot_files, read_checksum
from zrun.core.storage.protocol import OpenFile
from zrun.state.snapshot.files import Node
from zrun.state.snapshot.forecast import Content, Forecast, StoredAt
from zrun.state.snapshot.open_files import SnapshotFiles
from zrun.state.tensors import allowance

_PIECE: Final = 16 << 20
"""Large, because the thread waits for the GIL after each read."""
_POLL_S: Final = 0.05
"""How often the local seals are read. A copy at a fault may be sealed during the set-up."""
_ASK_PEERS_FOR_S: Final = 60.0
"""Other nodes are asked again at doubling intervals for this long. Their agents may start later."""
_FETCH_SHARE: Final = 0.5
"""Of what the budget allows. A new node does not know yet how much memory the script's set-up needs."""
_OWN_MAPPING_BYTES: Final = 1 << 20
_MADV_WIPEONFORK: Final = 18
_YIELD_FACTOR: Final = 10
_MAX_YIELD_S: Final = 0.5


class _MappedSlot:
    """A sealed slot of this node, which is mapped as long as this object lives. Raises OSError."""

    def __init__(self, path: str, seal: str) -> None:
        self._handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        weakref.finalize(self, _unlock_and_close, self._handle, os.getpid()).atexit = False
        self._stamp = self._read_stamp()
        self.bytes = self._stamp[0]
        if not self._stamp[2].endswith(bytes.fromhex(seal)):
            raise OSError(f"{path} has changed")
        self.block = _PIECE
        # Private, because torch wants a writable buffer. Nothing writes to it, so it uses no memory.
        self.view = memoryview(mmap.mmap(self._handle, self.bytes, access=mmap.ACCESS_COPY))

    def read_into(self, view: memoryview, at: int) -> int:
        return os.preadv(self._handle, [view], at)

    def lock(self) -> bool:
        """Like `lock_for_mapping`, until this object dies. Return False if the agent is emptying the file."""
        with suppress(OSError):
            fcntl.flock(self._handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
            return True
        return False

    def unchanged(self) -> bool:
        return self._read_stamp() == self._stamp

    def _read_stamp(self) -> tuple[int, int, bytes]:
        status = os.fstat(self._handle)
        return status.st_size, status.st_mtime_ns, os.pread(self._handle, SEAL.size, max(0, status.st_size - SEAL.size))


def _unlock_and_close(handle: int, owner: int) -> None:
    """A forked child shares the lock, so closing would not be enough, and only the owner may unlock."""
    if os.getpid() == owner:
        fcntl.flock(handle, fcntl.LOCK_UN)
        os.close(handle)


@dataclass(frozen=True, slots=True)
class VerifiedShard:
    """A shard's bytes in a mapped `slot`, or else in this process's memory. See read_queue.VerifiedBytes."""

    source: StoredAt
    view: memoryview
    slot: _MappedSlot | None = None
    block: int = _PIECE

    @property
    def bytes(self) -> int:
        return len(self.view)

    def read_into(self, view: memoryview, at: int) -> int:
        count = min(len(view), self.bytes - at)
        if self.slot is not None:
            return self.slot.read_into(view[:count], self.source.start + at)
        ctypes.memmove(address_of(view), address_of(self.view[at:]), count)  # releases the GIL
        return count

    def unchanged(self) -> bool:
        return self.slot is None or self.slot.unchanged()


class Prefetch:
    """One thread calls `run`, which predicts the restore and prepares its shards, again whenever a seal changes.

    The restore calls `stop` before it loads, `take` for each shard, and then `release`. Any thread may release it
    earlier. Memory and locks belong to the VerifiedShards, so a copy in progress keeps what it needs.

    `folder` is the shim's /proc/PID/fd.
    """

    def __init__(self, job: str, rank: int, node: Node, folder: str) -> None:
        self._job, self._rank, self._node, self._folder = job, rank, node, folder
        self._shards: dict[Content, VerifiedShard] = {}
        self._damaged: set[StoredAt] = set()
        self._prepared_for: object = None
        self._stopped = threading.Event()
        self.headers: dict[str, SlotHeader] = {}
        """The verified headers of slots, by seal."""
        self.step: int | None = None
        """The predicted step, once all of its shards have had their turn."""
        self.released = False

    def run(self) -> None:
        """Prepare the restore until `stop`."""
        began = ask_at = time.monotonic()
        paths = {
            label(rank, kind): path
            for rank, kinds in list_snapshot_files(self._folder).items()
            for kind, path in kinds.items()
            if kind in SLOTS
        }
        known: dict[str, str] = {}
        try:
            while not self._stopped.is_set():
                seals = {file: seal for file, path in paths.items() if (seal := read_checksum(path))}
                if seals != known and self.step is None:  # first without the other nodes, which may not answer
                    self.prepare(paths, seals, ask_peers=False)
                due = self._node.nodes > 1 and ask_at <= min(time.monotonic(), began + _ASK_PEERS_FOR_S)
                if seals != known or due:
                    self.prepare(paths, seals, ask_peers=True)
                    known, ask_at = seals, 2 * time.monotonic() - began + _POLL_S
                self._stopped.wait(_POLL_S)
        finally:
            if self.released:
                self._drop()

    def prepare(self, paths: Mapping[str, str], seals: Mapping[str, str], *, ask_peers: bool) -> None:
        """Predict the restore once, and prepare the shards that are not ready yet."""
        with SnapshotFiles(paths) as files:
            forecast = Forecast(self._job, self._node, files, seals, self.headers, ask_peers=ask_peers)
            if (slots := forecast.slots(self._rank)) == self._prepared_for:
                return
            step, wanted = forecast.shards(self._rank)
            for content, shard in self._shards.copy().items():
                if not shard.unchanged() or (step is not None and content not in wanted):
                    self._shards.pop(content, None)
            missing = {
                content: at
                for content, at in wanted.items()
                if at.end > at.start and content not in self._shards and at not in self._damaged
            }
            self._verify_local({one: at for one, at in missing.items() if not at.remote}, paths)
            with suppress(OSError, CheckpointError, MemoryError):  # the next round tries again
                self._fetch({one: at for one, at in missing.items() if at.remote}, files)
                self._prepared_for = None if step is None else slots
        if not self._stopped.is_set():
            self.step = step

    def _verify_local(self, wanted: Mapping[Content, StoredAt], paths: Mapping[str, str]) -> None:
        slots: dict[str, _MappedSlot] = {}
        buffer = _allocate(_PIECE) if wanted else memoryview(b"")
        pace = _Pace(self._stopped.wait)
        for content, at in wanted.items():
            if self._stopped.is_set():
                return
            with suppress(OSError, CheckpointError):  # it has changed
                slot = slots.get(at.file) or slots.setdefault(at.file, _MappedSlot(paths[at.file], at.seal))
                if self._read(slot, at, content, buffer, pace.after):
                    prefault(view := slot.view[at.start : at.end])
                    self._shards[content] = VerifiedShard(at, view, slot)

    def _fetch(self, wanted: Mapping[Content, StoredAt], files: SnapshotFiles) -> None:
        """As many as fit this rank's share of the node's budget."""
        held, ranks = self._report_fetched(), len(self._node.ranks)
        opened: dict[str, OpenFile] = {}
        room = 0.0
        for content, at in wanted.items():
            size = at.end - at.start
            if size > room:
                allowed = _FETCH_SHARE * allowance.allowed_bytes(RankMemory.STAGING, held * ranks) / ranks
                room = min(allowed - held, size + _PIECE)
            if self._stopped.is_set() or size > room:
                break
            held, room, view = held + size, room - size, _allocate(size)
            allowance.report_staged(held, "prefetch")
            file = opened.get(at.file) or opened.setdefault(at.file, files.open(at.file))
            if self._read(file, at, content, view, lambda _: None):
                self._shards[content] = VerifiedShard(at, view)

    def _read(
        self, file: OpenFile, at: StoredAt, content: Content, buffer: memoryview, after: Callable[[int], None]
    ) -> bool:
        """Return whether a shard is complete and intact. If `buffer` is smaller, each piece overwrites the last."""
        check, done, size = Check(content[2]), 0, at.end - at.start
        while done < size:
            piece = buffer[done if len(buffer) >= size else 0 :][: min(_PIECE, size - done)]
            if self._stopped.is_set() or not (got := file.read_into(piece, at.start + done)):
                return False
            check.update(piece[:got])
            done += got
            after(got)
        if not check.passed():
            self._damaged.add(at)
        return at not in self._damaged

    def stop(self) -> None:
        """Prepare no more shards. It does not wait for the thread."""
        self._stopped.set()

    def take(self, content: Content) -> VerifiedShard | None:
        """Hand a shard over. A fetched one is then freed right after its copy, while the script's state grows."""
        shard = self._shards.get(content)
        if shard is None or shard.slot is None:
            self._shards.pop(content, None)
            return shard
        return shard if shard.slot.lock() and shard.unchanged() else None

    def release(self) -> threading.Thread:
        """Give everything back, on the returned thread: unmapping takes a third as long as the copy."""
        self.released = True
        self.stop()
        thread = threading.Thread(target=self._drop, name="zrun-prefetch", daemon=True)
        thread.start()
        return thread

    def _drop(self) -> None:
        self._shards, self.headers = {}, {}
        self._report_fetched()

    def _report_fetched(self) -> int:
        size = sum(len(shard.view) for shard in self._shards.copy().values() if shard.slot is None)
        allowance.report_staged(size, "prefetch")
        return size


class _Pace:
    """Leaves the cores to the script: a thread that had to wait for one pauses for much longer.

    A lower priority would not do, because the script would wait whenever this thread is preempted with the GIL.
    """

    def __init__(self, pause: Callable[[float], object]) -> None:
        self._pause, self._bytes, self._waited_s = pause, 0, _waited_for_core_s()

    def after(self, size: int) -> None:
        self._bytes += size
        if self._bytes >= _PIECE:
            self._pause(min(_MAX_YIELD_S, _YIELD_FACTOR * (_waited_for_core_s() - self._waited_s)))
            self._bytes, self._waited_s = 0, _waited_for_core_s()


def _waited_for_core_s() -> float:
    try:
        return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except (OSError, IndexError, ValueError):  # a kernel or sandbox without these statistics
        return 0.0


def _allocate(size: int) -> memoryview:
    """Large blocks go back to the system when they are freed, and a forked child does not keep them."""
    if size < _OWN_MAPPING_BYTES:
        return memoryview(bytearray(size))
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    with suppress(OSError):  # before Linux 4.14
        memory.madvise(_MADV_WIPEONFORK)
    prefer_huge_pages(address_of(view := memoryview(memory)), size)
    return view


_running: dict[int, Prefetch] = {}
"""By pid, so that a forked child has none."""


def create(rank: int, node: Node) -> Prefetch:
    """Create this process's prefetch. The caller runs it."""
    made = _running[os.getpid()] = Prefetch(env.get(env.JOB), rank, node, env.get(env.MEMORY))
    return made


def current() -> Prefetch | None:
    """This process's prefetch, unless it has been released."""
    found = _running.get(os.getpid())
    return None if found is None or found.released else found
