"""Fast digests of checkpoint data, written as `algorithm:hex`.

Without hardware support SHA-256 runs at 0.2 GB/s, slower than a disk. Large data is therefore split into 4 MiB pieces,
and SHA-256 covers their CRC-32s and the total length. CRC-32 detects all one- and two-bit errors and all bursts of up
to 32 bits, and misses other errors once in 2^32. This protects against corruption, not tampering.
"""

import hashlib
import zlib
from collections.abc import Callable
from typing import ClassVar, Final, NamedTuple, Protocol

_SHA_ALGORITHM: Final = "sha256"
_CRC_ALGORITHM: Final = "crc32-4m"
LARGE: Final = 64 << 10
"""The size from which CRCs are used. Smaller data, which may be deduplicated by digest, gets a full SHA-256."""
_PIECE_BYTES: Final = 4 << 20
LONGEST: Final = len(_CRC_ALGORITHM) + 1 + 64
"""The most characters that `digest` returns."""

Crc32 = Callable[[memoryview, int], int]


class Hasher(Protocol):
    """An incremental hash with hashlib's interface."""

    def update(self, data: memoryview, /) -> None: ...

    def hexdigest(self) -> str: ...


class _CrcHasher:
    """The `crc32-4m` hash. `update` accepts data of any size, and cuts it at the boundaries of the pieces."""

    crc32: ClassVar[Crc32] = zlib.crc32

    def __init__(self) -> None:
        self.sums = bytearray()
        """The CRCs of the finished pieces, four bytes each."""
        # `crc` is that of the unfinished piece, and `size` counts all bytes so far.
        self.crc = self.size = 0

    def update(self, data: memoryview, /) -> None:
        while data:
            within_piece = data[: _PIECE_BYTES - self.size % _PIECE_BYTES]
            self.crc = _CrcHasher.crc32(within_piece, self.crc)
            self.size += len(within_piece)
            data = data[len(within_piece) :]
            if self.size % _PIECE_BYTES == 0:
                self.sums += self.crc.to_bytes(4, "little")
                self.crc = 0

    def join(self, following: "_CrcHasher") -> None:
        """Continue with the data that another hasher has seen. This one must have seen whole pieces only."""
        self.sums += following.sums
        self.crc = following.crc
        self.size += following.size

    def hexdigest(self) -> str:
        end = self.crc.to_bytes(4, "little") + self.size.to_bytes(8, "little")
        return hashlib.sha256(self.sums + end).hexdigest()


def use_crc32(implementation: Crc32) -> None:
    """Replace `zlib.crc32` in this process by a faster function with the same results."""
    _CrcHasher.crc32 = implementation


def digest(data: memoryview) -> str:
    """Return the digest of `data` as `algorithm:hex`."""
    algorithm = choose_algorithm(len(data))
    hasher = start(algorithm)
    hasher.update(data)
    return f"{algorithm}:{hasher.hexdigest()}"


def choose_algorithm(size: int) -> str:
    """Return the algorithm for data of this size."""
    return _CRC_ALGORITHM if size >= LARGE else _SHA_ALGORITHM


def start(algorithm: str) -> Hasher:
    """Create an incremental hash. Raises ValueError for an unknown algorithm."""
    return _CrcHasher() if algorithm == _CRC_ALGORITHM else hashlib.new(algorithm)


class Check:
    """Verifies the bytes passed to `update` against `wanted`. Raises ValueError for an unknown algorithm."""

    def __init__(self, wanted: str) -> None:
        algorithm, _, self._wanted = wanted.partition(":")
        self._hasher = start(algorithm)
        self.update = self._hasher.update

    def passed(self) -> bool:
        return self._hasher.hexdigest() == self._wanted


class Part(NamedTuple):
    """A byte range [start, end), and the hasher that must be given those bytes."""

    start: int
    end: int
    hasher: Hasher


class SplitCheck:
    """Verifies `size` bytes whose `parts` may be hashed concurrently. Raises ValueError for an unknown algorithm.

    All parts but the last have `min_part` bytes, rounded up to whole 4 MiB pieces. Only CRCs can be split; other
    digests have one part.
    """

    def __init__(self, wanted: str, size: int, min_part: int) -> None:
        algorithm, _, self._wanted = wanted.partition(":")
        pieces_per_part = (min_part + _PIECE_BYTES - 1) // _PIECE_BYTES
        # Another algorithm gets one part for all the data. The `+ 1` keeps the step of the `range` below from being 0.
        part_bytes = pieces_per_part * _PIECE_BYTES if algorithm == _CRC_ALGORITHM else size + 1
        # Even empty data gets one part.
        self.parts = [
            Part(offset, min(offset + part_bytes, size), start(algorithm))
            for offset in range(0, max(size, 1), part_bytes)
        ]

    def passed(self) -> bool:
        if len(self.parts) == 1:
            return self.parts[0].hasher.hexdigest() == self._wanted
        whole = _CrcHasher()
        for part in self.parts:
            assert isinstance(part.hasher, _CrcHasher)
            whole.join(part.hasher)
        return whole.hexdigest() == self._wanted
