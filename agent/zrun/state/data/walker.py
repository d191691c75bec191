"""The one walk over a script's objects. It yields the path, value and fingerprint of what they hold.

From the root `trainer`, it may yield `trainer`, `trainer.meters`, `trainer.meters[train]` and so on.
The walk only looks. Its callers decide what to follow, and then save or report what it has found.

A *fingerprint* is a cheap summary of a value. Comparing two of them shows whether training has changed the value. A
*budget* is the number of values that may be examined: in a list of 8 items with a budget of 800, each item gets 100.

An error from an examined object is swallowed. Only those that `is_for_script` recognizes are passed on, such as one
that a signal handler of the script raises during the walk.
"""

import random
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final
from zlib import crc32

import torch

from zrun.core.diagnosis.script_errors import is_for_script
from zrun.state.data.object_access import dict_of, items_of, members_of, read_with_retries
from zrun.watch.objects import digests
from zrun.watch.objects.digests import SCALARS

CONTAINERS: Final = (list, tuple, set, frozenset, dict, deque)
FUNCTIONS: Final = (FunctionType, MethodType, BuiltinFunctionType)
_COMPARABLE: Final = (Enum, PurePath, range, type, torch.dtype, torch.device, int, float, str)
"""The types whose values serve as their own fingerprints."""
_LEAVES: Final = (*_COMPARABLE, ModuleType, torch.Tensor)
"""The types that the walk never enters."""
_MAX_NESTING: Final = 8
"""How many containers deep a fingerprint looks."""
_BYTES_PER_VALUE: Final = 128
"""How much of an array one unit of a budget pays for."""


@dataclass(slots=True, eq=False)
class Found:
    """One reference to a value: a root, an attribute of an object, or an item of a container.

    It does not refer to its walker, which may keep it. That cycle would hold the model until a garbage collection.
    """

    path: str
    """Such as `trainer.meters[train].count`."""
    value: Any
    budget: int
    """How many values may be examined inside it."""
    holder: "Found | None" = None
    """The object or container in which the value was found, or None for a root."""
    key: Any = None
    """The attribute's name, or the item's key or index."""
    is_attribute: bool = False
    depth: int = 0
    context: Any = None
    """For the caller. It is inherited from the holder."""

    def holders(self) -> Iterator["Found"]:
        """Yield what the walk has passed through to get here, the nearest first."""
        holder = self.holder
        while holder is not None:
            yield holder
            holder = holder.holder


class Walker:
    """Walks breadth first from some roots, through attributes, slots, containers and closures.

    Every reference is yielded, but a value is entered only once, under the first path that reaches it. Scalars inside a
    container are not yielded, because the container's fingerprint covers them. The order depends only on the structure
    of the objects, so it is the same in every process.

    A subclass chooses what to follow with `members` and `items`, and refines fingerprints with `sample`, `of_tensor`
    and `of_object`. An instance keeps the objects alive, so use one for each walk.
    """

    budget = 32768
    """The budget of each root, and by default of each attribute."""
    max_items = 4096
    """Of a longer container, only a sample is followed."""
    max_entered = 1 << 17
    """After this many objects and containers, the walk enters no more."""
    max_depth = 32

    def __init__(self) -> None:
        self.paths: dict[int, str] = {}
        """The paths of the values that were entered, by their id."""
        self.aliases: dict[str, str] = {}
        """For each further path to such a value, the first."""
        self.partly_examined_values: dict[str, Any] = {}
        """The values that were examined only in part, by path."""
        self.opaque_objects: dict[str, Any] = {}
        """The objects that keep their state in native code, by path."""
        self.is_complete = True
        """False if the walk has reached `max_entered` or `max_depth`."""
        self.fingerprint_count = 0
        """The number of values that were fingerprinted."""
        self._alive: list[Any] = []
        """Keeps the ids in `paths` from being reused."""

    # Walking

    def walk(self, roots: Iterable[tuple[str, Any]]) -> Iterator[Found]:
        """Yield the roots and all that they hold. A value is entered after the caller has seen it."""
        waiting = deque(Found(path, value, self.budget) for path, value in roots if _can_examine(value))
        while waiting:
            entry = waiting.popleft()
            yield entry

            if id(entry.value) in self.paths:
                self.aliases[entry.path] = self.paths[id(entry.value)]
            elif is_walkable(entry.value):
                waiting.extend(self._enter(entry))

    def pass_over(self, value: Any) -> None:
        """Never enter this value."""
        self.paths.setdefault(id(value), "")
        self._alive.append(value)

    def _enter(self, entry: Found) -> list[Found]:
        """Mark the value as entered, and return the items and attributes in it that the walk will visit."""
        if len(self.paths) >= self.max_entered or entry.depth >= self.max_depth:
            self.partly_examined_values[entry.path] = entry.value
            self.is_complete = False
            return []

        items = self.items(entry)
        members = self.members(entry)
        if items is None and members is None:  # it is followed neither as a container nor as an object
            return []
        self.paths[id(entry.value)] = entry.path
        self._alive.append(entry.value)

        inside = [] if items is None else self._entries_of_items(entry, items)
        if members:
            inside += self._entries_of_attributes(entry, members)
        return inside

    def _entries_of_items(self, entry: Found, items: list[tuple[Any, Any]]) -> list[Found]:
        # Note a container of which only a sample is followed. A subclass may also return a Module's children as its
        # items, but a Module need not have a length.
        if not isinstance(entry.value, torch.nn.Module) and len(items) < len(entry.value):
            self.partly_examined_values[entry.path] = entry.value

        inside = []
        depth = entry.depth + 1
        # The budget is at least halved at each level, so that it also limits deep nesting.
        share = entry.budget // max(len(items), 2)
        for position, (key, item) in enumerate(items):
            if _can_examine(item) and type(item) not in SCALARS:
                path = f"{entry.path}[{_label(key, position)}]"
                inside.append(Found(path, item, share, holder=entry, key=key, depth=depth, context=entry.context))
        return inside

    def _entries_of_attributes(self, entry: Found, members: Mapping[str, Any]) -> list[Found]:
        inside = []
        depth = entry.depth + 1

        for name, value in members.items():
            if _can_examine(value):
                path = f"{entry.path}.{name}"
                budget = self.budget_inside(entry)
                inside.append(
                    Found(
                        path,
                        value,
                        budget,
                        holder=entry,
                        key=name,
                        is_attribute=True,
                        depth=depth,
                        context=entry.context,
                    )
                )
        return inside

    # What to follow. Subclasses override these methods.

    def items(self, entry: Found) -> list[tuple[Any, Any]] | None:
        """Return the keys and items to follow, or None for a value that is not followed as a container."""
        return self.sample(entry.value, entry.budget) if isinstance(entry.value, CONTAINERS) else None

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        """Return the attributes to follow, or None for a value that is not followed as an object."""
        if isinstance(entry.value, CONTAINERS):
            return None
        members = members_of(entry.value)
        if members is None:
            self.opaque_objects[entry.path] = entry.value
        return members

    def budget_inside(self, _entry: Found) -> int:
        """Return the budget of each attribute of an object."""
        return self.budget

    def sample(self, container: Any, budget: int) -> list[tuple[Any, Any]]:
        """Return the keys and items to examine: all, or as many as the limits allow."""
        count = min(len(container), budget, self.max_items)
        if count and isinstance(container, (list, tuple)):
            # Spread the sample over the whole sequence. The division rounds up.
            stride = -(-len(container) // count)
            return read_with_retries(lambda: [(index, container[index]) for index in range(0, len(container), stride)])
        return items_of(container, count)

    # Fingerprints

    def fingerprint(self, value: Any, budget: int | None = None, nesting: int = _MAX_NESTING) -> Any:
        """Return something that compares equal, within this process, as long as `value` has not changed."""
        self.fingerprint_count += 1
        budget = self.budget if budget is None else budget

        try:
            if type(value) in SCALARS or isinstance(value, _COMPARABLE):
                return value if value == value else "nan"  # noqa: PLR0124 - NaN is unequal to itself
            if isinstance(value, CONTAINERS):
                return self._of_container(value, budget, nesting)
            if isinstance(value, torch.Tensor):
                return self.of_tensor(value)
            if type(value).__module__ == "numpy" and hasattr(value, "nbytes"):
                is_small = value.nbytes <= _BYTES_PER_VALUE * budget
                digest = crc32(value.tobytes()) if is_small else digests.sampled_digest(value)
                return value.shape, digest
            return self.of_object(value, budget, nesting)
        except Exception as error:
            if is_for_script(error):
                raise
            # A new object equals nothing, so the value counts as changed. But a value that cannot be examined at all,
            # such as a dead weak proxy, gets its id, and so counts as unchanged.
            return object() if _can_examine(value) else id(value)

    def _of_container(self, container: Any, budget: int, nesting: int) -> Any:
        # The fast path copies a small container of scalars: {"a": 1, "b": 2} gives (2, ["a", "b", 1, 2]).
        if len(container) <= budget:
            flat = [*container, *(dict.values(container) if isinstance(container, dict) else ())]
            if SCALARS.issuperset(map(type, flat)):
                return len(container), flat

        # Otherwise, fingerprint a sample of the items. Once `nesting` is used up, only the length is compared.
        items = self.sample(container, budget) if nesting else []
        share = budget // max(len(items), 2)
        keys = [key for key, _ in items if type(key) in SCALARS]
        return len(container), keys, [self.fingerprint(item, share, nesting - 1) for _, item in items]

    def of_tensor(self, tensor: torch.Tensor) -> Any:
        """Fingerprint a tensor. Its version counter misses writes through `.data`, so some values are read too."""
        plain = digests.as_plain(tensor)
        if digests.is_dense(plain) and plain.numel():
            return plain.shape, digests.version_of(tensor), digests.checksum(digests.sample_of(plain))
        return id(tensor)

    def of_object(self, value: Any, budget: int, nesting: int) -> Any:
        """Fingerprint a value that is no scalar, container, tensor or array."""
        if is_random_generator(value):
            return _of_generator(value)
        if isinstance(value, FUNCTIONS):
            return getattr(value, "__code__", None) or value.__name__
        if isinstance(value, partial):
            return self._of_container((value.func, value.args, value.keywords), budget, nesting)
        if id(value) in self.paths:
            # The walk has entered this object, so its attributes have fingerprints of their own.
            return type(value), self.paths[id(value)]
        return id(value)


def is_walkable(value: Any) -> bool:
    """Whether the walk would try to enter this value."""
    return type(value) not in SCALARS and not isinstance(value, _LEAVES) and type(value).__module__ != "numpy"


def _can_examine(value: Any) -> bool:
    """Whether the value's class and size can be read without an error. For a dead weak proxy, `isinstance` raises."""
    try:
        # These calls are made only to see whether they raise.
        if type(value) not in SCALARS and not is_random_generator(value):
            len(value if isinstance(value, CONTAINERS) else dict_of(value))
    except Exception as error:
        if is_for_script(error):
            raise
        return False
    return True


def _label(key: Any, position: int) -> str:
    """Name an item alike in every process: by its key, or as `#3` if the key's text may contain an address."""
    parts = key if type(key) is tuple else (key,)
    is_stable = all(type(part) in SCALARS or isinstance(part, (Enum, str)) for part in parts)
    return str(key) if is_stable else f"#{position}"


def is_random_generator(value: Any) -> bool:
    """Whether it is a random generator of Python, torch or NumPy. NumPy is not imported."""
    if isinstance(value, (random.Random, torch.Generator)):
        return True
    if not type(value).__module__.startswith("numpy.random"):
        return False
    numpy = sys.modules["numpy"]
    return isinstance(value, (numpy.random.RandomState, numpy.random.Generator))


def _of_generator(generator: Any) -> Any:
    """Fingerprint a random generator by its state. `SystemRandom` has none."""
    if isinstance(generator, torch.Generator):
        return digests.checksum(generator.get_state())
    if isinstance(generator, random.Random):
        return None if isinstance(generator, random.SystemRandom) else generator.getstate()
    # NumPy's Generator keeps its state in a bit generator, and the older RandomState returns it itself.
    bits = getattr(generator, "bit_generator", None)
    return digests.sampled_digest(generator.get_state(legacy=False) if bits is None else bits.state)
