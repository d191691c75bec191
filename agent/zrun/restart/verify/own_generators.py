"""Finds the random generators that the script has created, whose states no record of a step has."""

import gc
import inspect
import random
import sys
import traceback
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any, Final

import torch

from zrun.watch.objects.digests import checksum
from zrun.watch.process.own_modules import is_user_module

_MAX_DEPTH: Final = 6
_MAX_MEMBERS: Final = 2000
"""A larger container holds data."""
_MAX_OBJECTS: Final = 200_000


class OwnGenerators:
    """Remembers the states of the generators that the variables of the calling script lead to."""

    def __init__(self) -> None:
        self._states = [(generator, _state_of(generator)) for generator in _find_generators()]

    def were_used(self) -> bool:
        return any(_state_of(generator) != state for generator, state in self._states)


def _find_generators() -> Iterator[Any]:
    kinds: tuple[type, ...] = (torch.Generator, random.Random)
    global_generators = [torch.default_generator, vars(random)["_inst"]]
    if (numpy := sys.modules.get("numpy.random")) is not None:
        kinds += (numpy.Generator, numpy.RandomState)
        global_generators.append(numpy.mtrand._rand)  # noqa: SLF001 - no public name

    seen = set(map(id, global_generators))
    level = list(_script_variables())
    for _ in range(_MAX_DEPTH):
        next_level = []
        for value in level:
            kind = type(value)
            if id(value) in seen or len(seen) > _MAX_OBJECTS or issubclass(kind, type | ModuleType | FunctionType):
                continue
            seen.add(id(value))
            if issubclass(kind, kinds) and not issubclass(kind, random.SystemRandom):  # that one has no state
                yield value
            elif kind not in (list, tuple, dict, set) or len(value) <= _MAX_MEMBERS:
                next_level += gc.get_referents(value)  # unlike a lookup of attributes, this runs none of its code
        level = next_level


def _script_variables() -> Iterator[Any]:
    for name in filter(is_user_module, list(sys.modules)):
        yield from list(getattr(sys.modules.get(name), "__dict__", {}).values())
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        module = frame.f_globals.get("__name__", "")
        if module == "__main__" or is_user_module(module):
            yield from list(frame.f_locals.values())


def _state_of(generator: Any) -> object:
    if isinstance(generator, torch.Generator):
        return checksum(generator.get_state())
    if isinstance(generator, random.Random):
        return generator.getstate()
    return repr(generator.bit_generator.state if hasattr(generator, "bit_generator") else generator.get_state())
