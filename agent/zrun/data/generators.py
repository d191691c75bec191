"""Finds the random generators that a dataset owns: `random.Random`, NumPy generators and `torch.Generator`.

They must be seeded per sample, because a restart cannot reproduce the state that they have reached.
"""

import random
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import FunctionType, MethodType
from typing import Any, Final

import torch

from zrun.data.digests import is_array

Seeder = Callable[[int], object]

_MAX_OBJECTS: Final = 2000
"""The maximum number of objects to visit. A dataset may hold millions, and generators are rarely deeply nested."""
_MAX_ITEMS: Final = 50
"""The maximum number of items to visit in one list or dict, whose items are usually alike."""


def find_seeders(*holders: Any) -> list[Seeder]:
    """Return a seeding function for each generator reachable from `holders`, in a deterministic order."""
    return [seeder for one in find_generators(*holders) if (seeder := _seeder(one)) is not None]


def find_generators(*holders: Any, excluded: Any = None) -> list[Any]:
    """Return the generators that are reachable from `holders` without passing through `excluded`."""
    found: list[Any] = []
    seen = set() if excluded is None else {id(excluded)}
    waiting = deque(holders)
    while waiting and len(seen) < _MAX_OBJECTS:
        item = waiting.popleft()
        if id(item) in seen:
            continue
        seen.add(id(item))
        if _seeder(item) is not None:
            found.append(item)
        else:
            waiting.extend(_children(item))
    return found


def _children(item: Any) -> list[Any]:
    if isinstance(item, Mapping) and type(item).__module__ in {"builtins", "collections"}:
        return list(islice(item.values(), _MAX_ITEMS))
    if isinstance(item, (list, tuple)):
        return item[:_MAX_ITEMS]  # type: ignore[return-value]
    if isinstance(item, (type, type(sys), torch.Tensor)):
        return []
    if isinstance(item, partial):
        return [item.func, *item.args, *item.keywords.values()]
    if isinstance(item, MethodType):
        return [item.__self__, item.__func__]
    if isinstance(item, FunctionType):
        return _bound_to(item)
    declared = [kind.__dict__.get("__slots__", ()) for kind in type(item).__mro__]
    slots = [name for names in declared for name in ([names] if isinstance(names, str) else names)]
    attributes: Iterable[Any] = vars(item).values() if type(item).__dictoffset__ else ()
    return [*attributes, *(getattr(item, name, None) for name in slots)]


def _bound_to(function: FunctionType) -> list[Any]:
    """Return a function's defaults and closure values. Globals belong to the script and are excluded."""
    found = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not set yet
            found.append(cell.cell_contents)
    return found


def _seeder(item: Any) -> Seeder | None:
    if isinstance(item, random.Random):
        return item.seed
    if isinstance(item, torch.Generator):
        return item.manual_seed
    numpy = sys.modules.get("numpy")
    if numpy is None or not type(item).__module__.startswith("numpy.random"):
        return None
    if isinstance(item, numpy.random.RandomState):
        return lambda value: item.seed(value & 0xFFFFFFFF)
    if isinstance(item, numpy.random.Generator):
        bits = item.bit_generator
        return lambda value: setattr(bits, "state", type(bits)(value).state)
    return None


def get_state(generator: Any) -> Any:
    """The state of a generator, without NumPy's arrays."""
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if isinstance(generator, random.Random):
        return generator.getstate()
    bits = getattr(generator, "bit_generator", None)
    return _without_arrays(generator.get_state(legacy=False) if bits is None else bits.state)


def _without_arrays(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: _without_arrays(value) for key, value in state.items()}
    return state.tolist() if is_array(state) else state


def set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif hasattr(generator, "bit_generator"):
        generator.bit_generator.state = state
    elif generator is not None:
        generator.set_state(state)
