"""Turns an attribute's value into what a checkpoint can hold.

Plain data and tensors stay as they are. The script's objects, unusual defaultdicts and clock readings are replaced by
*stand-ins*, small dicts that describe them (attribute_values.py).

A *reading* of a clock, as after `self.start = time.time()`, means nothing to another process, so it is saved relative
to the present.
"""

from collections import deque
from copy import copy
from enum import Enum, auto
from typing import Any, Final

import torch
from torch import nn

from zrun.state.attributes import clocks
from zrun.state.attributes.attribute_values import CLOCK, DEFAULTDICT, OBJECT, SEQUENCES
from zrun.state.attributes.attributes import owner_of
from zrun.state.attributes.clocks import Clocks
from zrun.state.attributes.survey import AttributeSurvey
from zrun.state.data.object_access import attributes_of
from zrun.state.data.walker import Found
from zrun.watch.objects.digests import SCALARS
from zrun.watch.objects.proxies import is_dead_proxy

_PLAIN_FACTORIES: Final = (None, int, float, str, list, dict, set)
_NOT_NUMBERS: Final = SCALARS - {int, float}


class _Readings(Enum):
    """What becomes of a clock's readings, which depends on where they are."""

    START_OVER = auto()
    """A reading outside any sequence, such as `self.start`, is a timer that starts over at the resume."""
    KEEP_DISTANCE = auto()
    """The items of a sequence, as in `self.times[3]`, keep their distance from the present."""
    UNCHANGED = auto()
    """A reading inside such an item, such as `self.history[3]["time"]`, is history and keeps its value."""


class Packer:
    """Packs one attribute.

    `survey` lists the *owners*: the script's objects that are saved attribute by attribute. `clock_finder` recognizes
    clock readings, and is None if they must be kept as they are.
    """

    def __init__(self, survey: AttributeSurvey, attribute: Found, clock_finder: Clocks | None) -> None:
        self._survey = survey
        self._attribute = attribute
        self._clock_finder = clock_finder

    def pack(self) -> Any:
        """Return the value with stand-ins. It shares tensors with the original."""
        # The holders are the objects on the way to the attribute. In `self.history[3].time`, one of them is a list.
        is_history = any(isinstance(holder.value, (list, deque)) for holder in self._attribute.holders())
        readings = _Readings.UNCHANGED if is_history else _Readings.START_OVER
        return self._pack(self._attribute.value, self._attribute.path, readings)

    def _pack(self, value: Any, path: str, readings: _Readings) -> Any:
        kind = type(value)
        if kind in _NOT_NUMBERS or is_dead_proxy(value) or isinstance(value, torch.Tensor):
            return value  # numbers are examined below, because they may be readings
        if kind in SEQUENCES:
            inside = _Readings.KEEP_DISTANCE if readings is _Readings.START_OVER else _Readings.UNCHANGED
            items = [self._pack(item, path, inside) for item in tuple(value)]  # another thread may change it
            return deque(items, value.maxlen) if kind is deque else kind(items)
        if isinstance(value, dict) and kind.__module__ in {"builtins", "collections"}:
            # `self.timers["eval"]` is still a timer. A dict within a sequence is an entry of a history.
            inside = readings if readings is _Readings.START_OVER else _Readings.UNCHANGED
            return self._pack_dict(value, path, inside)

        # An owner, such as a Meter in `self.meters`, has a record for each attribute, so its stand-in only names them.
        owner_path = self._survey.paths.get(id(value), "")
        owner = self._survey.owners.get(owner_path)
        if owner is not None:
            description = [owner.path, kind.__module__, kind.__qualname__]
            if owner.holder is None:
                # A root, such as the trainer, is never built by a resume, so its stand-in lists no attributes.
                return {OBJECT: [*description, []]}
            if not isinstance(value, nn.Module):
                return {OBJECT: [*description, list(attributes_of(value))]}

        if readings is _Readings.UNCHANGED:
            return value
        return self._pack_reading(value, path, in_sequence=readings is _Readings.KEEP_DISTANCE)

    def _pack_dict(self, value: dict[Any, Any], path: str, readings: _Readings) -> Any:
        items = {key: self._pack(item, f"{path}[{key}]", readings) for key, item in list(value.items())}
        factory = getattr(value, "default_factory", None)
        if factory not in _PLAIN_FACTORIES:  # as in defaultdict(Meter), or with a lambda, which has no name to store
            factory_name = [factory.__module__, factory.__qualname__] if isinstance(factory, type) else None
            return {DEFAULTDICT: [factory_name, items]}
        # Copying keeps the dict's class, and a defaultdict's factory.
        packed = copy(value)
        packed.clear()
        packed.update(items)
        return packed

    def _pack_reading(self, value: Any, path: str, *, in_sequence: bool) -> Any:
        """Return a stand-in if the value is a clock's reading, and otherwise the value itself."""
        if self._clock_finder is None:
            return value
        clock = self._clock_finder.clock_of(value, type(owner_of(self._attribute)), self._attribute.key)
        if clock is None:
            return value

        if in_sequence:
            # A reading from 5 s before the save is restored as 5 s before the resume.
            seconds_from_now = clocks.offset_s(clock, value)
            prefers_new_reading = False
        else:
            # A timer starts over. Unless the new process has taken its own reading, it is set as far ahead as it first
            # was: 0 s for a start time, and 600 s for the deadline `time.time() + 600`.
            seconds_from_now = self._clock_finder.lead_s(path, clock, value)
            prefers_new_reading = True
        return {CLOCK: [clock, seconds_from_now, prefers_new_reading]}
