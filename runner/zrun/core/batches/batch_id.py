"""Gives each batch an id, so that a report can name the batch that failed and a restart can skip it.

There are three forms:

- `e2-s001840-7f3a9c21` names a Session's global batch by its epoch, its *ordinal* (its number in the whole run) and a
  digest of its samples. The id is the same after any restart, so the batch can be skipped.
- `b-04d17f3a9c21` names a batch that zrun only observes, by its content.
- `s001840` stands for whichever batch has that ordinal, in a list of batches to skip.
"""

import hashlib
import re
import struct
from collections.abc import Container, Iterable
from dataclasses import dataclass
from typing import Final

_SESSION_ID: Final = re.compile(r"e(\d+)-s(\d+)-([0-9a-f]{8})")
_CONTENT_ID: Final = re.compile(r"b-([0-9a-f]{4})([0-9a-f]{8})")
_ORDINAL_ID: Final = re.compile(r"s(\d+)")
_NO_EPOCH: Final = 0xFFFFFFFF


@dataclass(frozen=True, slots=True)
class BatchId:
    """A batch id as the three 32-bit numbers that the heartbeat block stores.

    `epoch` counts from 0, and `ordinal` from 1. An id by content has a digest of 48 bits, whose first 16 are kept in
    `ordinal`: `b-04d17f3a9c21` is `BatchId(_NO_EPOCH, 0x04D1 + 1, 0x7F3A9C21)`.
    """

    epoch: int
    ordinal: int
    digest: int

    @classmethod
    def of_content(cls, content: str) -> "BatchId":
        high, low = struct.unpack(">HI", hashlib.blake2b(content.encode(), digest_size=6).digest())
        # Add 1, because an ordinal of 0 means that there is no batch.
        return cls(_NO_EPOCH, high + 1, low)

    def __str__(self) -> str:
        if self.epoch == _NO_EPOCH and 0 < self.ordinal <= 1 << 16:
            return f"b-{self.ordinal - 1:04x}{self.digest:08x}"
        return f"e{self.epoch}-s{self.ordinal:06d}-{self.digest:08x}"

    def is_in(self, skip: Container[str]) -> bool:
        """Whether a list of batches to skip names this one, by its id or by its ordinal."""
        return str(self) in skip or any_batch_at(self.ordinal) in skip

    @classmethod
    def parse(cls, text: str) -> "BatchId":
        """The inverse of `str`; raises ValueError for anything else."""
        if match := _CONTENT_ID.fullmatch(text):
            return cls(_NO_EPOCH, int(match[1], 16) + 1, int(match[2], 16))
        match = _SESSION_ID.fullmatch(text)
        if match is None:
            raise ValueError(f"not a batch id: {text!r} (expected for example e2-s001840-7f3a9c21)")
        return cls(int(match[1]), int(match[2]), int(match[3], 16))


def is_content_id(batch: str) -> bool:
    """Whether the batch was only observed, so that zrun can neither skip nor replay it."""
    return _CONTENT_ID.fullmatch(batch) is not None


def any_batch_at(ordinal: int) -> str:
    """Name a batch to skip by its ordinal alone, for callers that cannot compute its id."""
    return f"s{ordinal:06d}"


def is_ordinal_id(batch: str) -> bool:
    """Whether the id has the form `s001840`. Under Trainer or Lightning, that names a whole step to skip."""
    return _ORDINAL_ID.fullmatch(batch) is not None


def ordinal_of(skipped: str) -> int:
    """Return the ordinal of an entry in a list of batches to skip."""
    match = _ORDINAL_ID.fullmatch(skipped)
    return int(match[1]) if match else BatchId.parse(skipped).ordinal


def batch_digest(fingerprint: str, seed: int, indices: Iterable[int]) -> int:
    """The first 32 bits of SHA-256 over (data fingerprint, seed, sample indices in order)."""
    numbers = list(indices)
    head = f"{fingerprint}\0{seed}\0".encode()
    digest = hashlib.sha256(head + struct.pack(f"<{len(numbers)}q", *numbers)).digest()
    return int.from_bytes(digest[:4], "big")
