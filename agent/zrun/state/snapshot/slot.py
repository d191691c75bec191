"""A slot: one copy of a rank's state in an anonymous file that the node's shim holds open.

The file holds the tensor bytes, then JSON that describes them, then a seal. Without the seal the slot counts as empty.
"""

import mmap
import os
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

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
    read_checksum,
    read_sealed,
)
from zrun.restart.models.byte_view import aligned, dense
from zrun.state.components.progress import Progress
from zrun.state.tensors.allowance import allowed_bytes, describe_remedy
from zrun.state.tensors.device_digests import device_digests, gets_device_digest
from zrun.state.tensors.safetensors_file import digest_of
from zrun.state.tensors.staging import Pair, Spread, copy_pairs
from zrun.watch.objects.devices import accelerators
from zrun.watch.objects.host_memory import HostBuffer

_PIECE_BYTES: Final = 64 << 20
"""A slot up to this size is allocated and pinned at once. A larger one is allocated in such pieces."""
_SPARE_BYTES: Final = 1 << 20
"""A large slot's room to grow, as by a loader's generator states. A new mapping would have to be pinned again."""


@dataclass(frozen=True, slots=True)
class CopyOrigin:
    """The rank and attempt that made a copy."""

    job: str
    attempt: int
    rank: int
    world_size: int
    fingerprint: dict[str, Any]
    """What must be equal for a resume, such as the parameters' shapes and the job's seed."""

    # A restore needs none of the following, but the copy may become a checkpoint; see persist.py.
    export: dict[str, Any] = field(default_factory=dict)
    """Describes the models, for an export of their weights."""
    finite_loss: Callable[[], bool | None] = lambda: None
    """Returns whether the loss is finite, or None if that is unknown."""
    frozen: Callable[[], FrozenNote | None] = lambda: None
    """Returns which tensors are not trained, and which of those a resume can read from the base model's files."""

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
    """Writes snapshots into one slot. For each, call `reserve`, `fill` and `seal` in this order.

    The memory is set up once, and then reused. The file is *mapped*, its pages are *allocated*, and they are *pinned*
    for fast copies from a GPU. For a large slot that is slow, so a background thread can do it before the first
    snapshot: `prepare` maps the file, and `allocate_piece` and `pin_piece` do the rest bit by bit.

    `group`: the node's slots, including this one, that will be about as large and must fit into memory together.
    All methods may raise OSError.
    """

    def __init__(self, path: str, group: Sequence[str] = ()) -> None:
        self.path = path
        self._group = group or [path]
        self._buffer: HostBuffer | None = None
        self._size = 0
        """The bytes that are mapped. The JSON and the seal begin at this offset."""
        self._allocated = 0
        """How many of the mapped bytes have their pages."""

        self._layout: list[tuple[torch.dtype, torch.Size]] = []
        self._spans: list[tuple[int, int]] = []
        """The byte range of each tensor in the file."""
        self.copies: list[torch.Tensor] = []
        """A view of the mapped file for each tensor, into which `fill` copies."""
        self.digests: dict[int, str] = {}
        """By index into the tensors. Complete once the slot is sealed."""
        self._large_on_device: list[int] = []
        """The indices of the tensors that get a device digest."""
        self._fingerprints: dict[int, str] = {}
        """By index: what identified each frozen tensor's content at the last `fill`, so that the next can skip it."""

    @property
    def is_allocated(self) -> bool:
        """Whether all that is mapped has its pages."""
        return self._buffer is None or self._allocated >= self._size

    @property
    def can_pin(self) -> bool:
        return self._buffer is not None and self._buffer.can_pin

    def prepare(self, tensors: Sequence[torch.Tensor], *, keep_content: bool) -> None:
        """Map a large slot for `tensors`, without allocating it. Raises CheckpointError if memory is short.

        With `keep_content`, a snapshot that is in the slot stays valid.
        """
        _, tensor_bytes = spans_of(tensors)
        size = _slot_size(tensor_bytes)
        if size <= _PIECE_BYTES:
            return  # `reserve` sets up a small slot quickly enough
        if self._fits(size) and self.is_allocated:
            return
        # A slot with a checksum holds a sealed snapshot. Growing would destroy that, so leave it to `reserve`.
        if keep_content and self._must_grow(size) and read_checksum(self.path):
            return

        self._check_room(size)
        if not self._fits(size):
            self._map(size, tensors)

    def allocate_piece(self) -> None:
        """Allocate the next piece. Raises CheckpointError if the training has meanwhile taken the memory."""
        assert self._buffer is not None
        self._check_room(self._size)
        # Reading a page of a file in memory allocates it. Unlike MAP_POPULATE, that blocks no other thread's mmap.
        self._buffer.data[self._allocated : self._allocated + _PIECE_BYTES : mmap.PAGESIZE].max()
        self._allocated += _PIECE_BYTES

    def pin_piece(self) -> int:
        """Pin the next piece of the memory, and return its size."""
        assert self._buffer is not None
        return self._buffer.pin_piece()

    def reserve(self, tensors: Sequence[torch.Tensor]) -> None:
        """Remove the seal and make room for `tensors`. Raises CheckpointError if memory is short."""
        layout = [(tensor.dtype, tensor.shape) for tensor in tensors]
        spans = self._spans if layout == self._layout else spans_of(tensors)[0]
        end_of_last_tensor = aligned(spans[-1][1]) if spans else 0
        size = _slot_size(end_of_last_tensor)
        try:
            if not self._fits(size):
                self._check_room(size)
                self._map(size, tensors)
            while not self.is_allocated:
                self.allocate_piece()
        except CheckpointError:
            self.clear()
            raise

        assert self._buffer is not None
        # This cuts off the JSON and the seal, which follow the tensors.
        os.truncate(self.path, self._size)
        if layout != self._layout:
            self.copies = [self._buffer.view(span[0], tensor) for span, tensor in zip(spans, tensors, strict=True)]
            self._layout = layout
            self._spans = spans
            self._fingerprints = {}

    def fill(
        self,
        tensors: Sequence[torch.Tensor],
        threads: int = 1,
        fingerprints: Mapping[int, str] | None = None,
        later: Container[int] = (),
    ) -> dict[int, Pair]:
        """Copy the tensors into the slot, and wait until the copies are complete.

        `fingerprints` identifies the content of each frozen tensor, by its index. A tensor whose fingerprint is the
        same as in the previous call is in the slot already, and is skipped.

        `later` has the indices of the tensors that the caller will copy itself. The result has (target, source) for
        each of those. If such a copy fails, the caller must call `force_full_copy`.
        """
        unchanged = {index for index, _ in self._fingerprints.items() & (fingerprints or {}).items()}
        # Cleared during the copy, so that nothing is skipped next time if the copy fails.
        self._fingerprints = {}
        self.digests = {index: digest for index, digest in self.digests.items() if index in unchanged}
        self._large_on_device = [index for index, tensor in enumerate(tensors) if gets_device_digest(tensor)]

        pairs = {
            index: pair for index, pair in enumerate(zip(self.copies, tensors, strict=True)) if index not in unchanged
        }
        copy_pairs(
            [(target, _detached(source)) for index, (target, source) in pairs.items() if index not in later], threads
        )
        self._fingerprints = dict(fingerprints or {})
        return {index: pair for index, pair in pairs.items() if index in later}

    def omit(self, content_ids: Mapping[int, str]) -> None:
        """Record which frozen tensors this snapshot leaves out, such as those of a base model. Call after `fill`.

        `fill` was given an empty tensor at each of these indices. The id of the real content is stored as its digest,
        so that a restore can find that content elsewhere.
        """
        self.digests |= content_ids

    def force_full_copy(self) -> None:
        """Have the next `fill` copy every tensor."""
        self._fingerprints = {}

    def seal(self, header: SlotHeader, spread: Spread = map) -> None:
        """Add the missing digests and make the slot valid. `spread` is `map`, or the `map` of a thread pool."""
        large = {index: self.copies[index] for index in self._large_on_device if index not in self.digests}
        self.digests |= device_digests(large, spread)
        changed = {index: copy for index, copy in enumerate(self.copies) if index not in self.digests}
        self.digests |= dict(zip(changed, spread(digest_of, changed.values()), strict=True))
        spans = [[*span, self.digests[index]] for index, span in enumerate(self._spans)]
        with Path(self.path).open("r+b") as file:
            file.seek(self._size)
            file.write(pack_trailer({**header, "spans": spans}, self._size))

    def clear(self) -> None:
        """Discard the content and free the memory."""
        self.release()
        os.truncate(self.path, 0)

    def release(self) -> None:
        """Unmap and unpin the memory, whose content stays."""
        self._buffer = None
        self._layout = []
        self._spans = []
        self.copies = []
        self.digests = {}
        self._fingerprints = {}

    def _fits(self, size: int) -> bool:
        """Whether the mapping can be reused: it holds `size` bytes, lies within the file, and is at most twice `size`.

        A mapping becomes far too large when the snapshots begin to omit a base model.
        """
        return self._buffer is not None and size <= self._size <= min(2 * size, Path(self.path).stat().st_size)

    def _must_grow(self, size: int) -> bool:
        return Path(self.path).stat().st_size - SEAL.size < size

    def _with_spare_room(self, size: int) -> int:
        """A file that is large enough may hold a snapshot, so it does not grow for the spare room alone."""
        if self._must_grow(size):
            return size + _SPARE_BYTES
        file_pages = (Path(self.path).stat().st_size - SEAL.size) // mmap.PAGESIZE
        return min(size + _SPARE_BYTES, file_pages * mmap.PAGESIZE)

    def _map(self, size: int, tensors: Sequence[torch.Tensor]) -> None:
        """Map the file. An earlier attempt's pages are reused: allocating takes several times as long as a copy."""
        self.release()
        is_small = size <= _PIECE_BYTES
        flags = mmap.MAP_SHARED
        if is_small:
            flags |= getattr(mmap, "MAP_POPULATE", 0)

        if not is_small:
            size = self._with_spare_room(size)

        with Path(self.path).open("r+b") as file:
            lock_for_mapping(file.fileno())  # so that no other process frees the file while it is mapped
            if self._must_grow(size):
                # Cut off the old seal before the file grows.
                file.truncate(max(0, os.fstat(file.fileno()).st_size - SEAL.size))
                resize_for_mapping(file.fileno(), size)  # a full file system raises here, instead of a later SIGBUS
            mapping = mmap.mmap(file.fileno(), size, flags=flags)
        # A rank that aborts would otherwise write its snapshots into its core dump, and the restart would wait.
        with suppress(OSError, AttributeError):  # a sandbox or a build of Python may lack it
            mapping.madvise(mmap.MADV_DONTDUMP)
        data = torch.frombuffer(mapping, dtype=torch.uint8)

        self._size = size
        self._allocated = size if is_small else 0
        self._buffer = HostBuffer(data, accelerators(tensors), pin_later=not is_small)

    def _check_room(self, size: int) -> None:
        """Raise CheckpointError unless the node's slots fit. A copy must never trigger the out-of-memory killer."""
        wanted = size * len(self._group)
        # What the slots have allocated already counts as available to them.
        allowed = allowed_bytes(RankMemory.SNAPSHOTS, sum(min(size, allocated_bytes(path)) for path in self._group))
        if wanted > allowed:
            raise CheckpointError(
                f"there is too little host memory: this node's copies need {wanted >> 20} MiB, "
                f"and training can spare {allowed >> 20} MiB. {describe_remedy(wanted - allowed)}"
            )


def _slot_size(tensor_bytes: int) -> int:
    """Round up to the next page boundary above. The result is never 0, because an empty file cannot be mapped."""
    return (tensor_bytes // mmap.PAGESIZE + 1) * mmap.PAGESIZE


def _detached(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor detached and in dense layout. Most shards are both already, and need no new tensor object."""
    if tensor.requires_grad or tensor.layout is not torch.strided:
        return dense(tensor)
    return tensor


def spans_of(tensors: Sequence[torch.Tensor]) -> tuple[list[tuple[int, int]], int]:
    """Aligned byte ranges for the tensors, and the total size."""
    spans: list[tuple[int, int]] = []
    offset = 0
    for tensor in tensors:
        spans.append((offset, offset + tensor.numel() * tensor.element_size()))
        offset = aligned(spans[-1][1])
    return spans, offset


def read(path: str) -> SlotHeader | None:
    """The header of a sealed slot, or None."""
    sealed = read_sealed(path)
    return sealed.header if sealed is not None else None
