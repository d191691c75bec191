"""Finds the random generators of a DataLoader worker, and reads and sets their states.

A worker reads them after every batch, so a state keeps its long part as bytes. That part has a constant size, which
keeps the layout of snapshots constant too.
"""

import ctypes
import random
import sys
from array import array
from collections import Counter
from collections.abc import Mapping
from types import ModuleType
from typing import Any, Final, NamedTuple

import torch

from zrun.core.diagnosis.user_code import UserCode
from zrun.state.data import generators
from zrun.watch.objects.global_states import numpy_random

GLOBAL_NAMES: Final = frozenset({"python", "torch", "numpy"})
MAX_GENERATORS: Final = 128
"""Reading more with every batch would slow the loader down. The callers of `find` and `find_held` check this limit."""
_MERSENNE: Final = "MT19937"


class State(NamedTuple):
    """The state of one generator."""

    words: bytes
    """The long part: torch's state, or the key of a Mersenne Twister. Empty for NumPy's other generators."""
    rest: Any
    """The remainder of the state, as plain values."""


States = dict[str, State]
"""The states by the names that `find` gives, such as "torch" or "dataset:PCG64:0"."""


def find(holders: Mapping[str, Any]) -> dict[str, Any]:
    """Return the global generators, those that `holders` reach, and those in global variables of the user's modules.

    `holders` names the objects to search, as in `{"dataset": dataset, "collate_fn": collate_fn}`.
    """
    return find_global() | _named([*_held_by(holders), *_in_global_variables()])


def find_held(holders: Mapping[str, Any]) -> dict[str, Any]:
    """Return only the generators that `holders` reach."""
    return _named(_held_by(holders))


def find_global() -> dict[str, Any]:
    """Return the global generators by name. The functions of Python's and NumPy's modules are methods of those."""
    modules: dict[str, Any] = {"python": random, "numpy": numpy_random()}
    by_name = {name: module.random.__self__ for name, module in modules.items() if module is not None}
    return by_name | {"torch": torch.default_generator}


def _named(candidates: list[tuple[str, Any]]) -> dict[str, Any]:
    """Give each (place, generator) a name that it has in another attempt too, such as "dataset:PCG64:0".

    The global generators are left out, because `find_global` names them. So are those whose state cannot be read, which
    a resume therefore does not restore.
    """
    by_name = {}
    seen = set(map(id, find_global().values()))
    counts: Counter[str] = Counter()
    for place, generator in candidates:
        if id(generator) not in seen and _is_readable(generator):
            seen.add(id(generator))
            name = f"{place}:{type(getattr(generator, 'bit_generator', generator)).__name__}"
            by_name[f"{name}:{counts[name]}"] = generator
            counts[name] += 1
    return by_name


def _held_by(holders: Mapping[str, Any]) -> list[tuple[str, Any]]:
    return [(place, generator) for place, holder in holders.items() for generator in generators.find_generators(holder)]


def _in_global_variables() -> list[tuple[str, Any]]:
    """Return the generators in the global variables of the user's modules.

    Libraries are left out, because a forked worker gets its own copy of every page whose objects it looks at.
    """
    kinds: tuple[type, ...] = (random.Random, torch.Generator)
    if (numpy := numpy_random()) is not None:
        kinds += (numpy.Generator, numpy.RandomState)

    candidates = []
    user_code = UserCode()
    for module_name, module in sorted(sys.modules.items()):
        variables = vars(module) if type(module) is ModuleType else {}
        file = variables.get("__file__")
        if isinstance(file, str) and user_code.is_user_file(file):
            candidates += [
                (f"{module_name}.{name}", value) for name, value in variables.items() if issubclass(type(value), kinds)
            ]
    return candidates


def _is_readable(generator: Any) -> bool:
    """Whether the generator's state can be read here. A forked worker must not touch a device."""
    if isinstance(generator, torch.Generator):
        return generator.device.type == "cpu"
    return not isinstance(generator, random.SystemRandom)


def read(generator: Any) -> State:
    """Return the state of one of the values of `find`, without advancing it."""
    if isinstance(generator, torch.Generator):
        tensor = generator.get_state()
        return State(ctypes.string_at(tensor.data_ptr(), tensor.nbytes), None)
    if isinstance(generator, random.Random):
        version, words, gauss = generator.getstate()
        return State(array("I", words).tobytes(), [version, gauss])

    # NumPy's Generator has a `bit_generator`, and its older RandomState has none. A Mersenne Twister's state is
    # like {"bit_generator": "MT19937", "state": {"key": array of 624 words, "pos": 3}}.
    bits = getattr(generator, "bit_generator", None)
    state = generator.get_state(legacy=False) if bits is None else bits.state
    if state["bit_generator"] == _MERSENNE:
        return State(state["state"].pop("key").tobytes(), state)
    return State(b"", generators.get_state(generator))


def write(generator: Any, state: State) -> None:
    """Give a generator the state that `read` has returned."""
    if isinstance(generator, torch.Generator):
        generator.set_state(torch.frombuffer(bytearray(state.words), dtype=torch.uint8))
        return
    words = array("I", state.words).tolist()
    if isinstance(generator, random.Random):
        version, gauss = state.rest
        generator.setstate((version, tuple(words), gauss))
    elif words:  # NumPy's Mersenne Twister, whose key `read` has taken out
        generators.set_state(generator, state.rest | {"state": state.rest["state"] | {"key": words}})
    else:
        generators.set_state(generator, state.rest)
