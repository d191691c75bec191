"""Finds the random generators that a dataset owns: `random.Random`, NumPy generators and `torch.Generator`.

They must be seeded per sample, because a restart cannot reproduce the state that they have reached.
"""

import logging
import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from zrun.state.data.object_access import items_of, members_of
from zrun.state.data.walker import Found, Walker, is_random_generator
from zrun.watch.objects.digests import is_array

Seeder = Callable[[int], object]


class _GeneratorSearch(Walker):
    """A short walk that looks for generators.

    Seeds and saved states go by a generator's position among those found, so the order must never change.

    The base class walks breadth first through the `items` of containers and the `members` of objects. For each value
    it yields a `Found`, with the path that has led to it. `paths` maps the id() of each value met so far to its path.
    """

    max_entered = 2000
    """The limit on the objects to look into. A dataset may hold millions, and generators are rarely deeply nested."""
    max_items = 50
    """The limit on the items to examine in one list or dict, because they are usually alike."""

    def generators(self, roots: Iterable[Any]) -> list[Found]:
        """Return the generators that are reachable from `roots`, except those that an earlier call has returned."""
        generators = []
        # The walk takes (path, value) pairs, and needs unique paths. The index alone would repeat in a second call, so
        # it is prefixed with the number of values met so far.
        for entry in self.walk((f"{len(self.paths)}/{index}", root) for index, root in enumerate(roots)):
            if is_random_generator(entry.value) and id(entry.value) not in self.paths:
                self.pass_over(entry.value)  # marks the generator as met
                generators.append(entry)
        return generators

    def items(self, entry: Found) -> list[tuple[Any, Any]] | None:
        return items_of(entry.value, self.max_items) if _is_collection(entry.value) else None

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        if isinstance(entry.value, logging.Logger):  # it leads to all loggers of the process, and their handlers
            return None
        return None if _is_collection(entry.value) else members_of(entry.value)


def _is_collection(value: Any) -> bool:
    """Whether to search the value's items. A custom mapping is searched by its attributes, like any other object."""
    is_mapping = isinstance(value, Mapping) and type(value).__module__ in {"builtins", "collections"}
    return is_mapping or isinstance(value, (list, tuple))


def find_seeders(*roots: Any) -> list[Seeder]:
    """Return a seeding function for each generator reachable from `roots`, in a deterministic order."""
    return [_seeder(generator) for generator in find_generators(*roots)]


def find_generators(*roots: Any, excluded: Any = None) -> list[Any]:
    """Return the generators that are reachable from `roots` without passing through `excluded`."""
    search = _GeneratorSearch()
    search.pass_over(excluded)
    generators = search.generators(roots)

    # Of a ConcatDataset with 200 parts, the search has seen only 50. If these have generators, the others probably do
    # too. So look at the containers on the way to each generator (its `holders`). Search those that were only partly
    # examined again, with the higher limit.
    long_containers = {
        holder.path: holder.value
        for entry in generators
        for holder in entry.holders()
        if holder.path in search.partly_examined_values
    }
    more_roots = [item for container in long_containers.values() for _, item in items_of(container, search.max_entered)]
    return [entry.value for entry in generators + search.generators(more_roots)]


def _seeder(generator: Any) -> Seeder:
    if isinstance(generator, random.Random):
        return generator.seed
    if isinstance(generator, torch.Generator):
        return generator.manual_seed
    bit_generator = getattr(generator, "bit_generator", None)
    if bit_generator is None:  # NumPy's old RandomState, which takes seeds of 32 bits
        return lambda value: generator.seed(value & 0xFFFFFFFF)
    # A NumPy Generator has no seed(), so it gets the state of a new bit generator with that seed.
    return lambda value: setattr(bit_generator, "state", type(bit_generator)(value).state)


def get_state(generator: Any) -> Any:
    """The state of a generator, without NumPy's arrays."""
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if isinstance(generator, random.Random):
        return generator.getstate()
    bit_generator = getattr(generator, "bit_generator", None)
    return _without_arrays(generator.get_state(legacy=False) if bit_generator is None else bit_generator.state)


def _without_arrays(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: _without_arrays(value) for key, value in state.items()}
    return state.tolist() if is_array(state) else state


def set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif hasattr(generator, "bit_generator"):
        generator.bit_generator.state = state
    elif generator is not None:  # torch's, or NumPy's RandomState; None is an attribute that holds no generator yet
        generator.set_state(state)
