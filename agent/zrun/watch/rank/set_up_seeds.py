"""Tells whether a generator still runs on the seed that zrun gave it before the script, or the script has seeded it."""

import random
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.watch.rank.context import RankContext

_FEATURE: Final = "script-seed"
_BLOCK_BYTES: Final = 624 * 4
"""Python's and NumPy's Mersenne Twister renews its state after yielding so many bytes."""
_MAX_BLOCKS: Final = 1000
"""A generator that has drawn more than this counts as the script's, and so is left alone."""


class SetUpSeeds:
    """A part of the RankContext. worker/startup/seeds.py fills it, and a Session if it seeds again."""

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self.seeds: dict[str, int] = {}
        """zrun's seed by module: "random", "numpy.random" and "torch". Empty if zrun has seeded nothing."""
        self.restored: set[str] = set()
        """The generators that are known to have got a saved state: those three, and "cuda"."""
        self._script_repeated_seed = False
        self._is_watching = False

    def record(self, name: str, seed: int) -> None:
        """Note that zrun has just seeded a module's generator."""
        self.seeds[name] = seed
        if name == "torch":
            self._script_repeated_seed = False

    def watch_torch(self, torch: ModuleType) -> None:
        """Notice if the script gives torch the same seed as zrun did, which leaves no trace in the generator.

        `torch.manual_seed` calls the hooked function on any machine, under whichever name the script has imported it.
        """
        if not self._is_watching and patches.is_on(_FEATURE) and (hooks := patches.acquire(_FEATURE, torch)):
            self._is_watching = True
            hooks.observe("cuda.manual_seed_all", self._note_seed, Guard(_FEATURE, self._context.warn))

    def _note_seed(self, seed: int) -> None:
        self._script_repeated_seed |= seed == self.seeds.get("torch")

    def has_torch_seed(self, generator: Any) -> bool:
        """Whether this generator of torch, for the CPU or a device, has its seed from zrun."""
        return generator.initial_seed() == self.seeds.get("torch") and not self._script_repeated_seed

    def may_have_been_used(self, torch: Any, numpy_random: Any) -> bool:
        """Whether torch still has zrun's seed, or the script has drawn from the one that Python or NumPy has got."""
        if self.has_torch_seed(torch.default_generator):
            return True
        if self.has_python_seed() and random.getstate() != random.Random(self.seeds["random"]).getstate():  # noqa: S311
            return True
        if numpy_random is None or not self.has_numpy_seed(numpy_random):
            return False
        unused_state = numpy_random.RandomState(self.seeds["numpy.random"]).get_state()
        return bytes(numpy_random.get_state()[1]) != bytes(unused_state[1])

    def has_python_seed(self) -> bool:
        if "random" not in self.seeds:
            return False
        twin = random.Random(self.seeds["random"])  # noqa: S311
        # The last number of the state is the position in the block.
        return _reaches(random.getstate()[1][:-1], lambda: twin.getstate()[1][:-1], twin.randbytes)

    def has_numpy_seed(self, numpy_random: Any) -> bool:
        if "numpy.random" not in self.seeds:
            return False
        twin = numpy_random.RandomState(self.seeds["numpy.random"])
        return _reaches(bytes(numpy_random.get_state()[1]), lambda: bytes(twin.get_state()[1]), twin.bytes)


def _reaches(block: object, read_block: Callable[[], object], draw_bytes: Callable[[int], object]) -> bool:
    """Whether a newly seeded generator comes to `block`. Python and NumPy do not remember their seeds."""
    for _ in range(_MAX_BLOCKS):
        if read_block() == block:
            return True
        draw_bytes(_BLOCK_BYTES)
    return False
