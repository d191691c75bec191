"""The order of samples in an epoch: a seeded permutation of [0, size), computed per position.

A shuffled list of billions of samples would be slow to build at every resume. Here nothing is stored, so seeking is
free. The order does not depend on the batch size or world size.

The permutation is a Feistel network: a position's bits are split into two halves, and each half in turn is XORed with a
hash of the other. That permutes all numbers below the next power of two. A result of `size` or more is fed in again
until it is in range ("cycle walking").
"""

import hashlib
import struct
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Final, Protocol

_MASK: Final = 0xFFFFFFFF
_ODD: Final = 0x45D9F3B  # small enough that a 32-bit number times it stays inside a signed 64-bit one
_ROUNDS: Final = 4  # of two half-rounds each


def _mix(half: Any, key: int) -> Any:
    """Hash one half of a position's bits to 32 bits. It uses only operators, so `half` may be an int or a tensor."""
    half = ((half ^ key) * _ODD) & _MASK
    half = ((half ^ (half >> 16)) * _ODD) & _MASK
    return half ^ (half >> 16)


class Order:
    """One epoch's order. `size` must be in [1, 2**62]."""

    def __init__(self, size: int, seed: int, epoch: int) -> None:
        if not 1 <= size <= 1 << 62:
            raise ValueError(f"an order needs between 1 and 2**62 samples, not {size}")
        self.size = size
        bits = (size - 1).bit_length()
        self._right_bits = bits - bits // 2
        self._left_mask = (1 << (bits // 2)) - 1
        self._right_mask = (1 << self._right_bits) - 1
        digest = hashlib.sha256(f"zrun order\0{seed}\0{epoch}".encode()).digest()
        self._keys = struct.unpack("<8I", digest)
        """Eight keys of 32 bits, one for each half-round."""

    def permute(self, place: Any) -> Any:
        """Apply the network once to an int or a tensor. The result may be `size` or more."""
        left = place >> self._right_bits
        right = place & self._right_mask
        for turn in range(_ROUNDS):
            left = left ^ (_mix(right, self._keys[2 * turn]) & self._left_mask)
            right = right ^ (_mix(left, self._keys[2 * turn + 1]) & self._right_mask)
        return (left << self._right_bits) | right

    def sample(self, place: int) -> int:
        """Return the sample at one position."""
        if not 0 <= place < self.size:
            raise IndexError(f"place {place} is not in an epoch of {self.size} samples")
        place = self.permute(place)
        while place >= self.size:
            place = self.permute(place)
        return int(place)

    def samples(self, start: int, count: int) -> list[int]:
        """Return the samples at `count` positions from `start`."""
        if start < 0 or count < 0 or start + count > self.size:
            raise IndexError(f"places {start}..{start + count} are not in an epoch of {self.size} samples")
        return [self.sample(place) for place in range(start, start + count)]


class Epochs(Protocol):
    """The sample order of a dataset in every epoch."""

    size: int
    """Positions per epoch."""

    def samples(self, epoch: int, start: int, count: int) -> list[int]:
        """Return the samples at `count` positions from `start`."""


class ShuffledOrder:
    """A new order of all samples each epoch."""

    def __init__(self, size: int, seed: int) -> None:
        self.size = size
        self._seed = seed

    def samples(self, epoch: int, start: int, count: int) -> list[int]:
        return Order(self.size, self._seed, epoch).samples(start, count)


class SequentialOrder:
    """The unshuffled order 0, 1, 2, ... in every epoch."""

    def __init__(self, size: int) -> None:
        self.size = size

    def samples(self, epoch: int, start: int, count: int) -> list[int]:  # noqa: ARG002 - every epoch is the same
        return list(range(start, start + count))


class ShardOrder:
    """Reads shards of known lengths one after another. With `shuffle`, their order changes every epoch.

    Samples are numbered in storage order: the first sample of shard 1 is number `lengths[0]`.
    """

    def __init__(self, lengths: Sequence[int], seed: int, *, shuffle: bool) -> None:
        self._lengths = lengths
        self._first_samples = [0, *accumulate(lengths)]
        """The number of each shard's first sample, followed by the total."""
        self.size = self._first_samples[-1]
        self._seed = seed
        self._shuffle = shuffle
        self._cached_epoch: tuple[int, list[int], list[int]] = (-1, [], [])
        """A cache: an epoch, its order of the shards, and the position at which each of them starts."""

    def samples(self, epoch: int, start: int, count: int) -> list[int]:
        if self._cached_epoch[0] != epoch:
            shard_count = len(self._lengths)
            shards = (
                Order(shard_count, self._seed, epoch).samples(0, shard_count)
                if self._shuffle
                else list(range(shard_count))
            )
            self._cached_epoch = (epoch, shards, [0, *accumulate(self._lengths[shard] for shard in shards)])
        _, shards, starts = self._cached_epoch

        # Take consecutive samples from one shard at a time. `visit` is that shard's index in the epoch's order.
        # With the lengths [3, 2] and `shards` [1, 0], `starts` is [0, 2, 5], and the epoch's samples are 3, 4, 0, 1, 2.
        samples: list[int] = []
        while len(samples) < count:
            position = start + len(samples)
            visit = bisect_right(starts, position) - 1
            first_sample = self._first_samples[shards[visit]] + position - starts[visit]
            run_length = min(count - len(samples), starts[visit + 1] - position)
            samples.extend(range(first_sample, first_sample + run_length))
        return samples
