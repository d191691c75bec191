"""Fetches, seeds and collates samples, in the rank or in DataLoader workers.

Random numbers drawn in the dataset (Python, NumPy, torch) depend only on (seed, epoch, index), and not on the rank, the
worker or earlier samples.
"""

import random
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

import torch

from zrun.state.data.generators import Seeder, find_seeders
from zrun.state.data.seeding import sample_seed, seed_sample
from zrun.state.data.sharded import ShardedDataset

Key = tuple[int, int, int]
"""A sample's (epoch, index, seed number). The last determines its seed, and is the index unless indices can repeat."""
_PROBE_SEED: Final = 0x7A72756E
"""An arbitrary seed, from which a batch is read to find out whether it draws random numbers."""


class SeededDataset:
    """The dataset that DataLoader sees. It maps lists of keys to collated micro-batches.

    Seeding costs about 8 µs per sample, and most datasets use no random numbers. A batch is therefore first read
    without it. If a generator has advanced, the batch is read again with seeding, as are all later ones.
    """

    def __init__(self, dataset: Any, seed: int, collate: Callable[[list[Any]], Any]) -> None:
        self._dataset = dataset
        self._seed = seed
        self._collate = collate
        self._needs_seeding = False
        self._seeders: list[Seeder] | None = None
        """They seed the generators that the dataset and collate_fn hold. The first read may still create those."""

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitem__(self, key: Key) -> Any:
        return self._read([key])[0]

    def __getitems__(self, micro_batches: list[list[Key]]) -> list[Any]:
        try:
            return self._collated(micro_batches)
        except StopIteration as error:  # DataLoader would treat it as the end of the data, and the job would finish
            raise RuntimeError("the dataset or collate_fn raised StopIteration") from error

    def _collated(self, micro_batches: list[list[Key]]) -> list[Any]:
        if not self._needs_seeding:
            undisturbed_draws = _reset_generators()
            unseeded_batches = [self._collate(self._read(keys, seeded=False)) for keys in micro_batches]
            if self._seeders is None:
                self._seeders = find_seeders(self._dataset, self._collate)
            # If the global generators give the numbers that follow a reset, the read has not used them. There is no
            # such test for the dataset's own generators, such as `self.rng`, so having any means seeding.
            if not self._seeders and _draw() == undisturbed_draws:
                return unseeded_batches
            self._needs_seeding = True
        # A random collate_fn (masking, mixing) continues from the state after the last sample.
        return [self._collate(self._read(keys)) for keys in micro_batches]

    def _read(self, keys: list[Key], *, seeded: bool = True) -> list[Any]:
        """Read the samples, and seed the generators before each if `seeded` is set."""
        indices = [index for _, index, _ in keys]
        samples: Iterator[Any]
        if isinstance(self._dataset, ShardedDataset):
            samples = self._dataset.read_samples(indices)  # reads consecutive samples of a shard in one call
        else:
            samples = map(self._dataset.__getitem__, indices)

        # Both iterators are lazy, so a sample is read only at its `next`, after the seeding.
        batch: list[Any] = []
        for epoch, _, seed_number in keys:
            if seeded:
                seed_sample(sample_seed(self._seed, epoch, seed_number), self._seeders or ())
            batch.append(next(samples))
        return batch


def _draw() -> tuple[Any, ...]:
    """Return one number from each global generator: those of Python, torch and NumPy."""
    numpy = sys.modules.get("numpy")
    drawn = torch.empty((), dtype=torch.int64, device="cpu").random_().item()
    return random.getrandbits(64), drawn, numpy.random.random_sample() if numpy is not None else None


_first_draws: dict[str, tuple[Any, ...]] = {}
"""What `_draw` gives after a reset. That changes once the script has imported NumPy."""


def _reset_generators() -> tuple[Any, ...]:
    """Reset all generators to a known state, and return what `_draw` gives if nothing else uses them first."""
    seed_sample(_PROBE_SEED)
    libraries = "with numpy" if "numpy" in sys.modules else "without numpy"
    if libraries not in _first_draws:
        _first_draws[libraries] = _draw()
        seed_sample(_PROBE_SEED)
    return _first_draws[libraries]


def as_is(micro_batches: Any) -> Any:
    """A collate_fn for micro-batches that are already collated."""
    return micro_batches
