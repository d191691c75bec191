"""Digests that a GPU can compute too, which a snapshot stores for the GPU's large tensors.

A CRC needs the host's cores, which are several times slower than the link to a GPU. A *device digest* is made of the
checksums (zrun.restart.models.checksums) of a tensor's pieces instead. So one pass over an overlapped copy both
verifies it and yields its digest, and a restore verifies the tensor where it has arrived, on the GPU.

These digests exist only in memory. A checkpoint that is written from a snapshot gets the usual ones.
"""

import functools
import hashlib
from collections.abc import Iterable, Mapping
from typing import Final

import torch

from zrun.restart.models.checksums import SMALL_ON_DEVICE, checksums
from zrun.state.tensors.staging import Spread

_PREFIX: Final = "sums:"
PIECE_BYTES: Final = 128 << 20
"""Threads share a tensor's pieces, and a reader needs memory for only one at a time."""
_PROBE_WORDS: Final = 5000


def gets_device_digest(tensor: torch.Tensor) -> bool:
    """Whether a snapshot stores a device digest for this tensor. A small one has no checksum of its own."""
    return not tensor.is_cpu and tensor.numel() * tensor.element_size() > SMALL_ON_DEVICE


def is_device_digest(digest: str) -> bool:
    return digest.startswith(_PREFIX)


@functools.cache
def computes_checksums(device: torch.device) -> bool:
    """Whether the device computes the same checksums as the host."""
    # The factor is arbitrary. It spreads the values over all 64 bits.
    probe = torch.arange(_PROBE_WORDS, device="cpu") * 0x1234567_89ABCDEF
    return checksums([probe.to(device)]) == checksums([probe])


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return a flat view of a contiguous tensor's bytes."""
    return tensor.detach().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def pieces_of(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return views of a contiguous tensor's pieces."""
    if tensor.nbytes <= PIECE_BYTES:
        return [tensor]
    return list(torch.split(bytes_of(tensor), PIECE_BYTES))


def join_checksums(piece_checksums: Iterable[str]) -> str:
    """Return the digest of a tensor whose pieces have these checksums."""
    return _PREFIX + hashlib.sha256(" ".join(piece_checksums).encode()).hexdigest()[:32]


def device_digests(tensors: Mapping[int, torch.Tensor], spread: Spread | None = None) -> dict[int, str]:
    """Return the digests of contiguous tensors, computed where they are. `spread` shares out the pieces."""
    pieces = {key: pieces_of(tensor) for key, tensor in tensors.items()}
    all_pieces = [piece for of_tensor in pieces.values() for piece in of_tensor]
    sums = iter(spread(lambda piece: checksums([piece])[0], all_pieces) if spread else checksums(all_pieces))
    return {key: join_checksums(next(sums) for _ in of_tensor) for key, of_tensor in pieces.items()}
