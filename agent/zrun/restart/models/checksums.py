"""Checksums for comparing tensors, computed where they live so that only a few kilobytes of each reach the host.

A large tensor is read as a square matrix of 64-bit words, and its row and column sums are hashed. Integer sums do not
depend on the order of addition, so every device gives the same result. A difference goes unnoticed only if it cancels
in every row and every column, which takes at least four changed words.

Each checksum costs about a dozen calls into torch. So unless the caller needs one per tensor, small tensors are
concatenated into a *pack*, which gets one checksum.
"""

import hashlib
import math
from collections.abc import Sequence
from typing import Final

import torch
from torch._utils import _flatten_dense_tensors

from zrun.restart.models.byte_view import dense, on_cpu, view_of

Pack = Sequence[torch.Tensor]
"""Tensors of one dtype and device, which are summed as one."""

_HASHED_WHOLE_BYTES: Final = 16 << 10
_WORD_BYTES: Final = 8
_BLOCK_BYTES: Final = 4 << 20
"""The size of a block for each thread. It fits the CPU's cache. Smaller ones would take the GIL more often."""
_PACKS_PER_TRANSFER: Final = 128
"""Packs whose sums share one device-to-host transfer."""
_PACK_BYTES: Final = 16 << 20
SMALL_ON_DEVICE: Final = 4 << 20
_SMALL_ON_CPU: Final = 64 << 10
"""Up to these sizes, copying a tensor into a pack is cheaper than the calls that it saves."""
_PACKED_DTYPES: Final = frozenset({torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64})
"""Every backend can concatenate these."""


def find_packs(tensors: Sequence[torch.Tensor]) -> list[list[int]]:
    """Partition the indices of `tensors` into packs."""
    packs: list[list[int]] = []
    # For each dtype and device: the pack that is being filled, and its bytes so far.
    open_packs: dict[tuple[torch.dtype, int], tuple[list[int], int]] = {}
    for index, tensor in enumerate(tensors):
        dtype = tensor.dtype
        size_limit = _SMALL_ON_CPU if tensor.is_cpu else SMALL_ON_DEVICE
        # A tensor of an unusual dtype, a sparse one and a large one each get a pack of their own.
        if dtype not in _PACKED_DTYPES or tensor.layout is not torch.strided or (size := tensor.nbytes) > size_limit:
            packs.append([index])
            continue

        kind = dtype, tensor.get_device()
        pack, used_bytes = open_packs.get(kind, (None, 0))
        if pack is None or used_bytes + size > _PACK_BYTES:
            pack = []
            used_bytes = 0
            packs.append(pack)
        pack.append(index)
        open_packs[kind] = pack, used_bytes + size
    return packs


class Checksums:
    """One checksum per pack, independent of its device and strides.

    The constructor queues the sums on the current stream, and keeps no reference to the tensors. `result` fetches them,
    so that it can be left to another thread.
    """

    def __init__(self, packs: Sequence[Pack]) -> None:
        self._checksums = [""] * len(packs)
        self._on_device: list[tuple[torch.Tensor, dict[int, int]]] = []
        """The results of `_summary` that await their transfer: joined in one tensor, and their sizes by pack index."""
        with torch.autocast("cpu", enabled=False):  # it would convert what is concatenated
            for start in range(0, len(packs), _PACKS_PER_TRANSFER):
                batch = dict(enumerate(packs[start : start + _PACKS_PER_TRANSFER], start))
                try:
                    self._add(batch)
                except torch.OutOfMemoryError:  # the device is full, so compute on the CPU, one pack at a time
                    for index, pack in batch.items():
                        self._add({index: [*map(on_cpu, pack)]})

    def _add(self, packs: dict[int, Pack]) -> None:
        by_device: dict[torch.device, dict[int, torch.Tensor]] = {}
        for index, pack in packs.items():
            summary = _summary(pack[0] if len(pack) == 1 else _flatten_dense_tensors(pack))  # type: ignore[no-untyped-call]
            if summary.is_cpu:
                self._checksums[index] = _hash(summary)
            else:
                by_device.setdefault(summary.device, {})[index] = summary
        for summaries in by_device.values():
            sizes = {index: summary.nbytes for index, summary in summaries.items()}
            self._on_device.append((torch.cat([*summaries.values()]), sizes))

    def result(self) -> list[str]:
        """Return the checksums.

        Waits for the current stream. On another stream than the constructor's, the sums must have finished.
        """
        while self._on_device:
            joined, sizes = self._on_device.pop()
            for index, summary in zip(sizes, torch.split(joined.cpu(), [*sizes.values()]), strict=True):
                self._checksums[index] = _hash(summary)
        return self._checksums


def checksums(tensors: Sequence[torch.Tensor]) -> list[str]:
    """One checksum per tensor. Waits for the current stream."""
    return Checksums([[tensor] for tensor in tensors]).result()


def pack_checksums(tensors: Sequence[torch.Tensor]) -> list[str]:
    """For each tensor, the checksum of its pack. Waits for the current stream."""
    packs = find_packs(tensors)
    pack_sums = Checksums([[tensors[index] for index in pack] for pack in packs]).result()
    by_index = {index: checksum for pack, checksum in zip(packs, pack_sums, strict=True) for index in pack}
    return [by_index[index] for index in range(len(tensors))]


def _summary(tensor: torch.Tensor) -> torch.Tensor:
    """Return the bytes to hash: all those of a small tensor, or else its column sums, row sums and leftover bytes."""
    plain = dense(tensor).resolve_conj().resolve_neg().contiguous()
    data = plain.as_strided((plain.numel(),), (1,)).view(torch.uint8)
    if data.numel() <= _HASHED_WHOLE_BYTES:
        return data

    # A view as int64 must begin at a multiple of eight bytes, as a copy does.
    if data.storage_offset() % _WORD_BYTES:
        data = data.clone()
    words = data.numel() // _WORD_BYTES
    width = math.isqrt(words) | 1  # odd, so that flipping the top bit of every word does not cancel
    matrix_bytes = words // width * width * _WORD_BYTES
    matrix = data[:matrix_bytes].view(torch.int64).view(-1, width)
    columns, rows = _sum_in_blocks(matrix) if matrix.is_cpu else (matrix.sum(0), matrix.sum(1))
    return torch.cat([columns.view(torch.uint8), rows.view(torch.uint8), data[matrix_bytes:]])


def _sum_in_blocks(matrix: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the column and row sums. A block stays in the CPU's cache for both, so memory is read only once."""
    rows_per_block = max(1, _BLOCK_BYTES * torch.get_num_threads() // matrix[0].nbytes)
    columns = torch.zeros_like(matrix[0])
    rows = []
    for block in matrix.split(rows_per_block):  # type: ignore[no-untyped-call]
        rows.append(block.sum(1))
        columns += block.sum(0)
    return columns, torch.cat(rows)


def _hash(summary: torch.Tensor) -> str:
    return hashlib.sha256(view_of(summary)).hexdigest()[:24]
