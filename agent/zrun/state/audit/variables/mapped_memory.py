"""Tells whether a tensor may be read, without touching its memory.

A sleeping inference engine keeps its tensors, but has unmapped their memory, so a read kills the rank. To do that, it
allocates them in a memory pool of its own, as vLLM and SGLang do. So only torch's default pool counts on a GPU.
"""

import ctypes
import os
from typing import Final

import torch

from zrun.state.audit.variables.copies import can_sample

_DEFAULT_POOL: Final = (0, 0)


class MappedMemory:
    """Call `refresh` before each scan."""

    def __init__(self) -> None:
        self._segments: list[range] | None = None

    def refresh(self) -> None:
        self._segments = None

    def can_read(self, part: torch.Tensor) -> bool:
        if not can_sample(part):
            return False
        address = part.data_ptr()
        if part.is_cpu:
            # A mapped file of weights loses its end if the script replaces its contents with shorter ones.
            last_offset = sum((size - 1) * stride for size, stride in zip(part.shape, part.stride(), strict=True))
            return _is_mapped_on_host(address) and _is_mapped_on_host(address + last_offset * part.element_size())
        if not part.is_cuda:
            return False
        if self._segments is None:
            self._segments = _list_default_segments()
        return any(address in segment for segment in self._segments)


def _list_default_segments() -> list[range]:
    try:
        if torch._C._cuda_isHistoryEnabled():  # noqa: SLF001 - no public name
            return []  # a snapshot would resolve the stack of each recorded allocation, which can take minutes
        segments = torch.cuda.memory_snapshot()  # type: ignore[no-untyped-call]
    except RuntimeError:  # the script has chosen another allocator
        return []
    return [
        range(segment["address"], segment["address"] + segment["total_size"])
        for segment in segments
        if tuple(segment["segment_pool_id"]) == _DEFAULT_POOL
    ]


def _is_mapped_on_host(address: int) -> bool:
    """Have the kernel copy one byte, which fails with EFAULT where the process would get SIGSEGV or SIGBUS."""
    reader, writer = os.pipe()
    try:
        os.write(writer, (ctypes.c_char * 1).from_address(address))
    except OSError:
        return False
    finally:
        os.close(reader)
        os.close(writer)
    return True
