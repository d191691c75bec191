"""Derives the seeds of one step of one rank. This module does not import torch."""

import hashlib
import struct
from typing import NamedTuple


class StepSeeds(NamedTuple):
    python: int
    torch: int
    devices: int
    numpy: int


def derive_seeds(seed: int, rank: int, step: int) -> StepSeeds:
    """Equal arguments give equal seeds, and others unrelated ones."""
    # Wrap a seed of any size into a signed 64-bit integer.
    signed = (seed + (1 << 63)) % (1 << 64) - (1 << 63)
    mixed = hashlib.blake2b(struct.pack("<qqq", signed, rank, step), digest_size=28, person=b"zrun-step-rng")
    return StepSeeds(*struct.unpack("<QQQI", mixed.digest()))
