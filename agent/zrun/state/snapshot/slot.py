"""A slot: one copy of a rank's state in an anonymous file that the node's shim holds open.

The file holds the tensor bytes, then JSON that describes them, then a seal. Without the seal the slot counts as empty.
"""

import mmap
import os
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from zrun.core.errors import CheckpointError
from zrun.core.host.syscalls import resize_for_mapping
from zrun.core.ipc.heartbeat import RankMemory
from zrun.core.ipc.snapshots import (
    SEAL,
    FrozenNote,
    SlotHeader,
    allocated_bytes,
    lock_for_mapping,
    pack_trailer,
    read_sealed,
)
from zrun.restart.models.byte_view import aligned, dense
from zrun.state.components.progress import Progress
from zrun.state.tensors.allowance import allowed_bytes
from zrun.state.tensors.safetensors_file import digest_of
from zrun.state.tensors.staging import Pair, Spread, copy_pairs
from zrun.watch.objects.devices import HostBuffer, accelerators


@dataclass(frozen=True, slots=True)
class CopyOrigin:
    """The rank and attempt that made a copy."""

    job: str
    attempt: int
    rank: int
    world_size: int
    fingerprint: dict[str, Any]
    export: dict[str, Any] = field(default_factory=dict)
    finite_loss: Callable[[], bool | None] = lambda: None
    frozen: Callable[[], FrozenNote | None] = lambda: None
    """A restore needs none of these three, but the copy may become a checkpoint; see persist.py."""

    def header(self, progress: Progress, values: dict[str, Any]) -> SlotHeader:
        """The description of a slot, without its shards."""
        return {
            "job": self.job,
            "attempt": self.attempt,
            "rank": self.rank,
            "world_size": self.world_size,
            "fingerprint": self.fingerprint,
            "step": progress.step,
            "cursor": progress.cursor,
            "batch": progress.batch,
            "strategy": progress.strategy,
            "values": values,
            "export": self.export,
            "finite_loss": self.finite_loss(),
            "frozen": self.frozen(),
        }


class Slot:
    """Call `reserve`, `fill` and `seal` in this order. Memory is allocated and pinned once, and then reused.

    `group`: the node's slots, including this one, that will be about as large and must fit into memory together.
    All methods may raise OSError.
    """

    def __init__(self, path: str, group: Sequence[str] = ()) -> None:
        self.path = path
        self._group = group or [path]
        self._buffer: HostBuffer | None = None
        self._size = 0
        self._layout: list[tuple[torch.dtype, torch.Size]] = []
        self._spans: list[tuple[int, int]] = []
        self.copies: list[torch.Tensor] = []
        self.digests: dict[int, str] = {}
        """By index into the tensors. Complete once the slot is sealed."""
        self._fingerprints: dict[int, str] = {}

    def reserve(self, tensors: Sequence[torch.Tensor]) -> None:
        """Remove the seal and make room for `tensors`. Raises CheckpointError if memory is short."""
        layout = [(tensor.dtype, tensor.shape) for tensor in tensors]
        spans = self._spans if layout == self._layout else spans_of(tensors)[0]
        needed = aligned(spans[-1][1]) if spans else 0
        if self._buffer is None or not needed <= self._size <= Path(self.path).stat().st_size:
            self._resize(needed)
            data = torch.frombuffer(map_file(self.path, self._size), dtype=torch.uint8)
            self._buffer = HostBuffer(data, accelerators(tensors))
        os.truncate(self.path, self._size)
        if layout != self._layout:
            self.copies = [self._buffer.view(span[0], tensor) for span, tensor in zip(spans, tensors, strict=True)]
            self._layout, self._spans, self._fingerprints = layout, spans, {}

    def fill(
        self,
        tensors: Sequence[torch.Tensor],
        threads: int = 1,
        fingerprints: Mapping[int, str] | None = None,
        later: Container[int] = (),
    ) -> dict[int, Pair]:
        """Copy the tensors, and wait until the copies are complete.

        A tensor is skipped if its entry in `fingerprints` is the same as in the previous call. Those in `later` are
        left to the caller, who gets each (target, source), and must call `distrust` if its copies fail.
        """
        unchanged = {index for index, _ in self._fingerprints.items() & (fingerprints or {}).items()}
        self._fingerprints = {}
        self.digests = {index: one for index, one in self.digests.items() if index in unchanged}
        pairs = {at: pair for at, pair in enumerate(zip(self.copies, tensors, strict=True)) if at not in unchanged}
        copy_pairs([(target, _detached(source)) for at, (target, source) in pairs.items() if at not in later], threads)
        self._fingerprints = dict(fingerprints or {})
        return {index: pair for index, pair in pairs.items() if index in later}

    def omit(self, content_ids: Mapping[int, str]) -> None:
        """After `fill`: the empty tensors at these indices stand for frozen ones, whose ids become their digests."""
        self.digests |= content_ids

    def distrust(self) -> None:
        """Have the next `fill` copy every tensor."""
        self._fingerprints = {}

    def seal(self, header: SlotHeader, spread: Spread = map) -> None:
        """Digest the copies and make the slot valid."""
        changed = {index: copy for index, copy in enumerate(self.copies) if index not in self.digests}
        self.digests |= dict(zip(changed, spread(digest_of, changed.values()), strict=True))
        spans = [[*span, self.digests[index]] for index, span in enumerate(self._spans)]
        with Path(self.path).open("r+b") as file:
            file.seek(self._size)
            file.write(pack_trailer({**header, "spans": spans}, self._size))

    def clear(self) -> None:
        """Discard the content and free the memory."""
        self._truncate(0)

    def release(self) -> None:
        """Unmap and unpin the memory, whose content stays."""
        self._buffer, self._layout, self._spans, self.copies = None, [], [], []
        self.digests, self._fingerprints = {}, {}

    def _truncate(self, size: int) -> None:
        self.release()
        os.truncate(self.path, size)

    def _resize(self, needed: int) -> None:
        """Invalidate the slot and choose its new size. A copy must never trigger the out-of-memory killer.

        The pages of an earlier attempt are reused, because allocating them takes several times as long as a copy.
        """
        self._size = (needed // mmap.PAGESIZE + 1) * mmap.PAGESIZE
        self._truncate(max(0, min(self._size, Path(self.path).stat().st_size - SEAL.size)))
        allocated = sum(min(self._size, allocated_bytes(path)) for path in self._group)
        wanted, allowed = self._size * len(self._group), allowed_bytes(RankMemory.SNAPSHOTS, allocated)
        if wanted > allowed:
            self.clear()
            raise CheckpointError(
                f"there is too little host memory: this node's copies need {wanted >> 20} MiB, "
                f"and training can spare {allowed >> 20} MiB"
            )


def _detached(tensor: torch.Tensor) -> torch.Tensor:
    """Like `dense`, but makes no further tensor object for a shard, which is usually detached already."""
    if tensor.requires_grad or tensor.layout is not torch.strided:
        return dense(tensor)
    return tensor


def map_file(path: str, size: int) -> mmap.mmap:
    """Allocate and map an empty file. A full file system raises OSError here instead of SIGBUS at a later write."""
    with Path(path).open("r+b") as file:
        lock_for_mapping(file.fileno())
        resize_for_mapping(file.fileno(), size)
        return mmap.mmap(file.fileno(), size, flags=mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0))


def spans_of(tensors: Sequence[torch.Tensor]) -> tuple[list[tuple[int, int]], int]:
    """Aligned byte ranges for the tensors, and the total size."""
    spans: list[tuple[int, int]] = []
    at = 0
    for tensor in tensors:
        spans.append((at, at + tensor.numel() * tensor.element_size()))
        at = aligned(spans[-1][1])
    return spans, at


def read(path: str) -> SlotHeader | None:
    """The header of a sealed slot, or None."""
    found = read_sealed(path)
    return found.header if found is not None else None
