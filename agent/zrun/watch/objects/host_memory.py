"""Provides the host memory into which snapshots and checkpoints copy a GPU's tensors.

Such a copy is fast and asynchronous only if the memory is *pinned*: page-locked, and registered with CUDA.
"""

import mmap
import os
import weakref
from collections import deque
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any, Final

import torch

from zrun.core.hooks.patches import is_on, warn_once
from zrun.core.host.syscalls import prefer_huge_pages

_REGISTER_PORTABLE: Final = 1
"""cudaHostRegisterPortable: the memory counts as pinned in every CUDA context."""
_MADV_WIPEONFORK: Final = 18
PIECE_BYTES: Final = 1 << 30
"""Memory is pinned in pieces, which end at the addresses that are multiples of this size.

Pinning holds a driver lock that stops CUDA and NVML on the whole node, and Linux 6.11 to 6.13 refuse 2 GiB at once.
"""


def allocate_host(size: int) -> torch.Tensor:
    """Return `size` bytes that a forked child does not inherit. Raises OSError.

    A fork copies pinned private pages at once, which would give each DataLoader worker its own copy.
    """
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    try:
        memory.madvise(_MADV_WIPEONFORK)  # unlike MADV_DONTFORK, it leaves the child a mapping that it can safely free
    except OSError:  # before Linux 4.14, and in some sandboxes
        memory = mmap.mmap(-1, size, flags=mmap.MAP_SHARED)
    data = torch.frombuffer(memory, dtype=torch.uint8)
    prefer_huge_pages(data.data_ptr(), size)
    return data


def _piece_bounds(host: torch.Tensor) -> list[int]:
    """The byte offsets at which the pieces of a contiguous tensor begin, followed by its size.

    With pieces of 100 bytes, a tensor of 250 bytes at address 1,030 gives [0, 70, 170, 250].
    """
    first_size = PIECE_BYTES - host.data_ptr() % PIECE_BYTES
    return [0, *range(first_size, host.nbytes, PIECE_BYTES), host.nbytes]


class HostBuffer:
    """Host bytes that receive device copies. For CUDA they stay page-locked as long as this object lives.

    Torch's pinned allocator rounds sizes up to a power of two and cannot pin shared memory, so the bytes are
    registered in place. They must be shared memory or come from `allocate_host`, and copies between them and a device
    must be split at the pieces. Without registration, copies are slower but still correct.

    With `pin_later`, the owner calls `pin_piece` for as long as `can_pin` holds.
    """

    def __init__(self, data: torch.Tensor, devices: Iterable[torch.device], *, pin_later: bool = False) -> None:
        self.data = data
        self._pinned: list[torch.Tensor] = []
        self._unpinned: deque[torch.Tensor] = deque()
        cuda_device = next((device for device in devices if device.type == "cuda"), None)
        if cuda_device is None or not data.numel() or not is_on("pinning"):
            return  # a job on CPUs and an empty buffer need no pinning, and the user may have switched it off

        self._unpinned.extend(data[start:end] for start, end in pairwise(_piece_bounds(data)))
        # Unpin when this object is freed, but not at the interpreter's exit.
        weakref.finalize(self, _unregister, self._pinned, cuda_device, os.getpid()).atexit = False
        if not pin_later:
            # The thread keeps a refusal away from the script's own CUDA calls; see `pin_piece`.
            with ThreadPoolExecutor(1, "zrun-pin") as pool:
                pool.submit(self._pin_all, cuda_device).result()

    @property
    def can_pin(self) -> bool:
        """Whether a piece is left, and CUDA has refused none."""
        return bool(self._unpinned)

    def pin_piece(self) -> int:
        """Pin the next piece, and return its size. Call it on a thread of zrun's that has set its device.

        CUDA keeps its last error per thread. On the script's thread, a refusal would fail the next kernel launch.
        """
        cuda: Any = torch.cuda
        piece = self._unpinned.popleft()
        error = int(cuda.cudart().cudaHostRegister(piece.data_ptr(), piece.nbytes, _REGISTER_PORTABLE))
        if error:
            self._unpinned.clear()
            pinned_bytes = piece.data_ptr() - self.data.data_ptr()
            warn_once(
                "pinning",
                f"CUDA pinned only {pinned_bytes >> 20} of {self.data.nbytes >> 20} MiB of host memory "
                f"(error {error}), so snapshots and checkpoints interrupt training for longer; "
                "check the free memory and `ulimit -l`",
            )
        else:
            self._pinned.append(piece)
        return piece.nbytes

    def _pin_all(self, device: torch.device) -> None:
        torch.cuda.set_device(device)
        while self.can_pin:
            self.pin_piece()

    def view(self, start: int, like: torch.Tensor) -> torch.Tensor:
        """A contiguous tensor with the dtype and shape of `like`, at byte `start`."""
        if not like.numel():
            return torch.empty(like.shape, dtype=like.dtype, device="cpu")
        return self.data[start : start + like.nbytes].view(like.dtype).view(like.shape)


def _unregister(pieces: list[torch.Tensor], device: torch.device, owner_pid: int) -> None:
    cuda: Any = torch.cuda
    if pieces and os.getpid() == owner_pid:  # a forked child must not call CUDA
        with cuda.device(device):
            for piece in pieces:
                cuda.cudart().cudaHostUnregister(piece.data_ptr())


def copy_to_host(target: torch.Tensor, source: torch.Tensor) -> None:
    """Enqueue a copy from a device to a view of a HostBuffer."""
    for target_part, source_part in split_at_pieces(target, source):
        target_part.copy_(source_part, non_blocking=True)


def split_at_pieces(target: torch.Tensor, source: torch.Tensor) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """The parts of a copy to a view of a HostBuffer. CUDA rejects a copy that spans two pinned pieces."""
    if target.data_ptr() % PIECE_BYTES + target.nbytes <= PIECE_BYTES:
        return [(target, source)]
    bounds = [offset // target.element_size() for offset in _piece_bounds(target)]
    flat_target = target.view(-1)
    flat_source = source.reshape(-1)
    return [(flat_target[start:end], flat_source[start:end]) for start, end in pairwise(bounds)]
