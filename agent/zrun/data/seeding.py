"""Seeds that preserve, for each global generator, whether it is equal across ranks.

Scripts rely on that: `random.shuffle(files); files[rank::world_size]` is a partition only if all ranks shuffle alike.
"""

import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from zrun.data.sampling import sample_seed


class GlobalSeeds(NamedTuple):
    python: int
    torch: int
    numpy: int

    def derive(self, first: int, second: int) -> "GlobalSeeds":
        return GlobalSeeds(*(sample_seed(seed, first, second) for seed in self))

    def apply(self) -> None:
        random.seed(self.python)
        torch.default_generator.manual_seed(self.torch)
        if numpy := sys.modules.get("numpy"):
            numpy.random.seed(self.numpy & 0xFFFFFFFF)


def current_seeds() -> GlobalSeeds:
    """Draw a seed from each generator without advancing it."""
    before, numpy = _get_states(), sys.modules.get("numpy")
    for_torch = int(torch.randint(1 << 62, (), device="cpu"))
    seeds = GlobalSeeds(random.getrandbits(62), for_torch, int(numpy.random.randint(1 << 62)) if numpy else for_torch)
    _set_states(before)
    return seeds


class PrivateRng:
    """A separate sequence of the global generators, which continues from one `use` to the next."""

    def __init__(self, seeds: GlobalSeeds) -> None:
        self._states = _get_states()
        with self.use():
            seeds.apply()

    @contextmanager
    def use(self) -> Iterator[None]:
        before = _get_states()
        _set_states(self._states)
        try:
            yield
        finally:
            self._states = _get_states()
            _set_states(before)


def _get_states() -> tuple[Any, ...]:
    numpy = sys.modules.get("numpy")
    return random.getstate(), torch.default_generator.get_state(), numpy.random.get_state() if numpy else None


def _set_states(states: tuple[Any, ...]) -> None:
    random.setstate(states[0])
    torch.default_generator.set_state(states[1])
    if states[2] is not None:
        sys.modules["numpy"].random.set_state(states[2])
