"""Turns an attribute's value into what a checkpoint can hold, and back, without pickle.

What is not plain data becomes a *stand-in*: a dict with one of the keys below, which are stored. An object's stand-in
has only its class and path, because its attributes are saved under that path. If the restarted script lacks the object,
it is built from these, without calling its constructor.

A *reading* of a clock, as after `self.start = time.time()`, means nothing to another process, so it is saved relative
to the present.
"""

import sys
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from copy import copy
from enum import Enum, auto
from itertools import chain, repeat
from types import SimpleNamespace
from typing import Any, Final

import torch
from torch import nn

from zrun.core.errors import CheckpointError
from zrun.state.attributes import clocks
from zrun.state.attributes.attributes import Attributes, AttributeSurvey, owner_of
from zrun.state.attributes.clocks import Clocks
from zrun.state.data.walker import Found, attributes_of, is_pure_python
from zrun.state.tensors import placement
from zrun.watch.objects.digests import SCALARS, is_array
from zrun.watch.objects.shards import address

_OBJECT: Final = "zrun:object"
"""[path, module, class, the names of its attributes]"""
_CLOCK: Final = "zrun:clock"
"""[clock, seconds from the present, whether a reading of the new process takes precedence]"""
_DEFAULTS: Final = "zrun:defaultdict"
"""[the module and class of its factory or None, its items]"""
_SEQUENCES: Final = frozenset({list, tuple, deque})
_PLAIN_FACTORIES: Final = (None, int, float, str, list, dict, set)
_NOT_NUMBERS: Final = SCALARS - {int, float}


class _Readings(Enum):
    """What becomes of a clock's readings, which depends on where they are."""

    START_OVER = auto()
    """Outside any sequence, as in `self.start`."""
    KEEP_DISTANCE = auto()
    """The items of a sequence, as in `self.times[3]`, keep their distance from the present."""
    UNCHANGED = auto()
    """Inside such an item, as in `self.history[3]["time"]`."""


class Packer:
    """Packs one attribute.

    `survey` lists the *owners*: the script's objects that are saved attribute by attribute. `judge` recognizes clock
    readings, and is None if they must be kept as they are.
    """

    def __init__(self, survey: AttributeSurvey, attribute: Found, judge: Clocks | None) -> None:
        self._survey = survey
        self._attribute = attribute
        self._judge = judge

    def pack(self) -> Any:
        """Return the value with stand-ins. It shares tensors with the original."""
        # The holders are the objects on the way to the attribute. In `self.history[3].time`, one of them is a list.
        is_history = any(isinstance(holder.value, (list, deque)) for holder in self._attribute.holders())
        readings = _Readings.UNCHANGED if is_history else _Readings.START_OVER
        return self._pack(self._attribute.value, self._attribute.path, readings)

    def _pack(self, value: Any, path: str, readings: _Readings) -> Any:
        kind = type(value)
        if kind in _NOT_NUMBERS or isinstance(value, torch.Tensor):
            return value
        if kind in _SEQUENCES:
            inside = _Readings.KEEP_DISTANCE if readings is _Readings.START_OVER else _Readings.UNCHANGED
            items = [self._pack(item, path, inside) for item in tuple(value)]  # another thread may change it
            return deque(items, value.maxlen) if kind is deque else kind(items)
        if isinstance(value, dict) and kind.__module__ in {"builtins", "collections"}:
            inside = readings if readings is _Readings.START_OVER else _Readings.UNCHANGED
            return self._pack_dict(value, path, inside)

        # `paths` maps an object's id to the path at which the survey has entered it.
        owner = self._survey.owners.get(self._survey.paths.get(id(value), ""))
        if owner is not None:
            # A root, such as the trainer, is never built by a resume, so its stand-in lists no attributes.
            is_root = owner.holder is None
            if is_root or not isinstance(value, nn.Module):
                names = [] if is_root else list(attributes_of(value))
                return {_OBJECT: [owner.path, kind.__module__, kind.__qualname__, names]}

        if readings is _Readings.UNCHANGED:
            return value
        return self._pack_reading(value, path, in_sequence=readings is _Readings.KEEP_DISTANCE)

    def _pack_dict(self, value: dict[Any, Any], path: str, readings: _Readings) -> Any:
        items = {key: self._pack(item, f"{path}[{key}]", readings) for key, item in list(value.items())}
        factory = getattr(value, "default_factory", None)
        if factory not in _PLAIN_FACTORIES:
            factory_name = [factory.__module__, factory.__qualname__] if isinstance(factory, type) else None
            return {_DEFAULTS: [factory_name, items]}
        # Copying keeps the dict's class, and a defaultdict's factory.
        packed = copy(value)
        packed.clear()
        packed.update(items)
        return packed

    def _pack_reading(self, value: Any, path: str, *, in_sequence: bool) -> Any:
        """Return a stand-in if the value is a clock's reading, and otherwise the value itself."""
        if self._judge is None:
            return value
        clock = self._judge.clock_of(value, type(owner_of(self._attribute)), self._attribute.key)
        if clock is None:
            return value
        if in_sequence:
            # A reading from 5 s before the save is restored as 5 s before the resume.
            return {_CLOCK: [clock, clocks.offset_s(clock, value), False]}
        # A single reading starts over. Unless the new process has taken its own, it is set as far ahead as it first
        # was: 0 s for a start time, and 600 s for the deadline `time.time() + 600`.
        return {_CLOCK: [clock, self._judge.lead_s(path, clock, value), True]}


class Unpacker:
    """Puts saved values back. It works in place as far as that fits: the script may refer to a value elsewhere.

    `objects` has the owners by path, and gains those that are built. `fill(path, object, names)` restores the
    attributes of such an object, or raises CheckpointError.
    """

    def __init__(
        self, finder: Attributes, objects: dict[str, Any], fill: Callable[[str, Any, list[str]], None]
    ) -> None:
        self._finder = finder
        self._objects = objects
        self._fill = fill
        self._written: set[int] = set()
        """The ids of the live tensors that have been filled. Two attributes may start out sharing one tensor."""

    def merged(self, live: Any, saved: Any, is_reading: Callable[[Any], bool]) -> Any:
        """Return the restored value: `live` itself, filled from `saved`, if that is possible, and else a new one.

        `is_reading` recognizes the new process's clock readings.
        """
        if saved is live:
            return live

        if _is_stand_in(saved, _OBJECT):
            return self._object(*saved[_OBJECT])
        if is_clock(saved):
            clock, seconds, prefers_live = saved[_CLOCK]
            return live if prefers_live and is_reading(live) else clocks.reading(clock, seconds)
        if _is_stand_in(saved, _DEFAULTS):
            factory, saved = saved[_DEFAULTS]
            live = live if isinstance(live, dict) else self._defaultdict(factory)

        if isinstance(saved, dict):
            return self._dict(live, saved, is_reading)
        if type(saved) in _SEQUENCES:
            return self._sequence(live, saved, is_reading)
        return self._tensor(live, saved) if isinstance(saved, torch.Tensor) else _leaf(live, saved)

    def _sequence(self, live: Any, saved: Any, is_reading: Callable[[Any], bool]) -> Any:
        # Pair each saved item with the live one at its position, or with None if there is none.
        pairs = zip(chain(live if type(live) is type(saved) else (), repeat(None)), saved, strict=False)
        values = [self.merged(old, new, is_reading) for old, new in pairs]
        if isinstance(saved, tuple):
            return tuple(values)
        sequence = live if type(live) is type(saved) else copy(saved)
        sequence.clear()
        sequence.extend(values)
        return sequence

    def _dict(self, live: Any, saved: dict[Any, Any], is_reading: Callable[[Any], bool]) -> Any:
        target = live if isinstance(live, dict) else copy(saved)
        before = dict(live) if isinstance(live, dict) else {}
        factory = getattr(live, "default_factory", None)
        items = {}
        for key, item in saved.items():
            # An inner defaultdict's factory may be a lambda, which was not saved. The outer factory can recreate it.
            needs_template = key not in before and factory is not None and _is_stand_in(item, _DEFAULTS)
            items[key] = self.merged(factory() if needs_template else before.get(key), item, is_reading)  # type: ignore[misc]
        target.clear()
        target.update(items)
        return target

    def _defaultdict(self, factory: list[str] | None) -> Any:
        kind = find_class(*factory) if factory is not None else None
        if kind is None or not (kind is deque or self._finder.is_script(kind) or can_be_built(kind)):
            raise CheckpointError("it is a defaultdict that does not exist when training begins")
        return defaultdict(kind)

    def _object(self, path: str, module: str, name: str, attributes: list[str]) -> Any:
        """Return the script's object at `path`, or build it from its saved attributes."""
        live = self._objects.get(path)
        is_root = "." not in path
        if live is not None and (is_root or type(live).__qualname__ == name):
            return live

        kind = None if is_root else find_class(module, name)
        if kind is None or not can_be_built(kind):
            raise CheckpointError(f"a {name} does not exist when training begins, and cannot be built")
        built = self._objects[path] = kind.__new__(kind)  # type: ignore[call-overload]
        try:
            self._fill(path, built, attributes)
        except Exception:
            del self._objects[path]
            raise
        return built

    def _tensor(self, live: Any, saved: torch.Tensor) -> torch.Tensor:
        """Copy `saved` into `live` if that fits and may be written. Otherwise return a tensor with the saved values."""
        device = placement.destination_of(saved)
        if not isinstance(live, torch.Tensor) or (live.shape, live.dtype) != (saved.shape, saved.dtype):
            return saved.to(device or self._finder.device, copy=True)
        if not placement.is_on(live, device):
            return saved.to(device, copy=True)

        # `is_known` finds a tensor that is restored elsewhere, such as a parameter, and must not be overwritten.
        holds_other_state = id(live) in self._written or self._finder.is_known(live)
        # An inference tensor cannot be written, and neither can an expanded one, which has a stride of 0.
        if holds_other_state or live.is_inference() or 0 in live.stride():
            duplicate = saved.to(live.device, copy=True)
            # Keep `live` if it has the saved values anyway. Its address is 0 if it has no memory to compare.
            return live if address(live) and torch.equal(live, duplicate) else duplicate
        self._written.add(id(live))
        live.detach().copy_(saved)
        return live


def is_clock(saved: Any) -> bool:
    return _is_stand_in(saved, _CLOCK)


def is_object(saved: Any) -> bool:
    return _is_stand_in(saved, _OBJECT)


def entries_of(saved: Any) -> dict[Any, Any] | None:
    """Return the items of a packed dict, or None for any other value."""
    if _is_stand_in(saved, _DEFAULTS):
        return saved[_DEFAULTS][1]  # type: ignore[no-any-return]
    return saved if isinstance(saved, dict) and not (is_clock(saved) or is_object(saved)) else None


def can_be_built(kind: type) -> bool:
    """Whether an instance consists of nothing but its attributes."""
    is_plain = is_pure_python(kind) or kind is SimpleNamespace
    return is_plain and not hasattr(kind, "__del__") and not issubclass(kind, nn.Module)


def _is_stand_in(value: Any, key: str) -> bool:
    return isinstance(value, Mapping) and len(value) == 1 and key in value


def _leaf(live: Any, saved: Any) -> Any:
    are_arrays = is_array(saved) and is_array(live)
    if are_arrays and live.flags.writeable and (live.shape, live.dtype) == (saved.shape, saved.dtype):
        live[...] = saved
        return live
    return copy(saved)


def find_class(module: str, name: str) -> type | None:
    """Return a class that the script has defined or imported already. Nothing is imported here."""
    if "<locals>" not in name:
        definition: Any = sys.modules.get(module)
        for part in name.split("."):
            definition = getattr(definition, "__dict__", {}).get(part)
        return definition if isinstance(definition, type) else None

    # A class that was defined inside a function is in no module, so search all classes.
    classes: list[type] = [object]
    for kind in classes:  # grows during the iteration
        subclasses: list[type] = type.__subclasses__(kind)
        # A class with several bases is added only once, under its main one.
        classes += [subclass for subclass in subclasses if subclass.__base__ is kind]
    for kind in reversed(classes):
        if (kind.__qualname__, kind.__module__) == (name, module):
            return kind
    return None
