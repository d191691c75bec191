"""Derives seeds, and seeds the global generators of Python, torch (CPU) and NumPy.

NumPy is included only if the script has imported it. A checkpoint of one release is resumed by the next, so derived
seeds must never change: tests/state/session/test_golden_seeds.py pins them.
"""

import random
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, NamedTuple

import torch
from torch.utils.data import get_worker_info

from zrun.state.data.generators import Seeder, find_seeders
from zrun.watch.objects.global_states import current_states, numpy_random, preserve_states
from zrun.watch.objects.indices import WrappedIndices


def sample_seed(seed: int, epoch: int, draw: int) -> int:
    """Derive a 64-bit seed for one sample."""
    packed = struct.pack("<qqq", seed & 0x7FFFFFFFFFFFFFFF, epoch, draw)
    return int.from_bytes(blake2b(packed, digest_size=8).digest(), "little")


def seed_globals(for_python: int, for_torch: int, for_numpy: int) -> None:
    random.seed(for_python)
    # torch.manual_seed() would queue a call (with a stack trace) for every device kind that is not in use.
    torch.default_generator.manual_seed(for_torch)
    if (numpy := numpy_random()) is not None:
        numpy.seed(for_numpy & 0xFFFFFFFF)


def seed_sample(value: int, own: Sequence[Seeder] = ()) -> None:
    """Seed the global generators. `own` has a seeding function for each further one, such as a dataset's `self.rng`."""
    seed_globals(value, value, value)
    for number, seed_own in enumerate(own, 1):
        seed_own((value + number) % (1 << 64))


class GlobalSeeds(NamedTuple):
    """Seeds that preserve, for each global generator, whether it is equal across ranks.

    Scripts rely on that: `shuffle(files); files[rank::world_size]` is a partition only if all ranks shuffle alike.
    """

    python: int
    torch: int
    numpy: int

    def derive(self, first: int, second: int) -> "GlobalSeeds":
        """Return new seeds that depend on these and on two numbers, such as an epoch and a purpose."""
        return GlobalSeeds(*(sample_seed(seed, first, second) for seed in self))

    def apply(self) -> None:
        seed_globals(*self)


def current_seeds() -> GlobalSeeds:
    """Draw a seed from each generator without advancing it."""
    with preserve_states():
        numpy = numpy_random()
        for_torch = int(torch.randint(1 << 62, (), device="cpu"))
        return GlobalSeeds(random.getrandbits(62), for_torch, int(numpy.randint(1 << 62)) if numpy else for_torch)


class PrivateRng:
    """A separate sequence of the global generators, which continues from one `use` to the next."""

    def __init__(self, seeds: GlobalSeeds) -> None:
        with preserve_states():
            seeds.apply()
            self._states = current_states()

    @contextmanager
    def use(self) -> Iterator[None]:
        with preserve_states():
            self._states.apply()
            try:
                yield
            finally:
                self._states = current_states()


@dataclass(frozen=True, slots=True)
class SeededRequest(WrappedIndices):
    """Indices for a DataLoader worker. Unpickling seeds the worker just before the read, and gives the plain indices.

    With `own`, the generators that `init_worker` has found are seeded too.
    """

    seed: int
    own: bool

    def __reduce__(self) -> Any:
        return _seed_worker, (self.indices, self.seed, self.own)


_worker_seeders: list[list[Seeder]] = []
"""Empty until `init_worker` has run. Its one item then lists a seeding function for each generator that was found."""


def init_worker(original: Callable[[int], None] | None, collate: Any, worker: int) -> None:
    """Run the script's `worker_init_fn`, then find the generators of this worker's dataset and collate_fn."""
    if original is not None:
        original(worker)
    _worker_seeders[:] = [find_seeders(getattr(get_worker_info(), "dataset", None), collate)]


def _seed_worker(indices: Any, seed: int, own: bool) -> Any:
    if own and not _worker_seeders:  # a persistent worker that the script started before its loop
        init_worker(None, None, 0)
    seed_sample(seed, _worker_seeders[0] if own else ())
    return indices
