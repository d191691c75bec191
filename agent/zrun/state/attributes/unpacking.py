"""Restores an attribute's value from what packing.py has made of it.

Throughout, `saved` is the value in the checkpoint, and `live` is the one that the restarted script has in its place.
`saved` may contain *stand-ins*, small dicts that describe what a checkpoint cannot hold as it is:

    the attribute         its stand-in
    Meter()               {OBJECT: ["trainer.meter", "__main__", "Meter", ["total", "count"]]}
    defaultdict(deque)    {DEFAULTDICT: [["collections", "deque"], items]}
    time.time()           {CLOCK: [the clock's name, seconds from now, whether it starts over]}
"""

from collections import defaultdict, deque
from collections.abc import Callable
from copy import copy
from itertools import chain, repeat
from typing import Any

import torch

from zrun.core.errors import CheckpointError
from zrun.state.attributes import clocks
from zrun.state.attributes.attribute_values import (
    CLOCK,
    DEFAULTDICT,
    OBJECT,
    SEQUENCES,
    can_be_built,
    find_class,
    is_clock,
    is_stand_in,
)
from zrun.state.attributes.attributes import Attributes
from zrun.state.tensors import placement
from zrun.watch.objects.digests import is_array
from zrun.watch.objects.shards import address


class Unpacker:
    """Puts saved values back. It works in place as far as that fits: the script may refer to a value elsewhere.

    `finder` knows the training's device, the script's own classes, and the tensors that are saved elsewhere.
    `objects` has the script's objects by path, such as `trainer.meter`, and gains those that are built.
    `fill(path, object, names)` restores the attributes of a built object, or raises CheckpointError.
    """

    def __init__(
        self, finder: Attributes, objects: dict[str, Any], fill: Callable[[str, Any, list[str]], None]
    ) -> None:
        self._finder = finder
        self._objects = objects
        self._fill = fill
        self._written: set[int] = set()
        """The ids of the live tensors that have been filled. Two attributes may start out sharing one tensor."""

    def restore_value(self, live: Any, saved: Any, is_clock_reading: Callable[[Any], bool]) -> Any:
        """Return the restored value: `live` itself, filled from `saved`, if that is possible, and else a new one.

        `is_clock_reading(value)` says whether the restarted script has read that value from a clock.
        """
        if saved is live:
            return live

        if is_stand_in(saved, OBJECT):
            return self._object(*saved[OBJECT])
        if is_clock(saved):
            # A timer such as `self.start = time.time()` starts over, so it keeps the value that the script has set.
            clock, seconds, starts_over = saved[CLOCK]
            return live if starts_over and is_clock_reading(live) else clocks.clock_value_after(clock, seconds)
        if is_stand_in(saved, DEFAULTDICT):
            factory, saved = saved[DEFAULTDICT]
            live = live if isinstance(live, dict) else self._defaultdict(factory)

        if isinstance(saved, dict):
            return self._dict(live, saved, is_clock_reading)
        if type(saved) in SEQUENCES:
            return self._sequence(live, saved, is_clock_reading)
        return self._tensor(live, saved) if isinstance(saved, torch.Tensor) else _leaf(live, saved)

    def _sequence(self, live: Any, saved: Any, is_clock_reading: Callable[[Any], bool]) -> Any:
        # Pair each saved item with the live one at its position, or with None if there is none.
        pairs = zip(chain(live if type(live) is type(saved) else (), repeat(None)), saved, strict=False)
        values = [self.restore_value(live_item, saved_item, is_clock_reading) for live_item, saved_item in pairs]
        if isinstance(saved, tuple):
            return tuple(values)
        sequence = live if type(live) is type(saved) else copy(saved)
        sequence.clear()
        sequence.extend(values)
        return sequence

    def _dict(self, live: Any, saved: dict[Any, Any], is_clock_reading: Callable[[Any], bool]) -> Any:
        target = live if isinstance(live, dict) else copy(saved)
        live_items = dict(live) if isinstance(live, dict) else {}
        factory = getattr(live, "default_factory", None)
        items = {}
        for key, item in saved.items():
            # An inner defaultdict's factory may be a lambda, which was not saved. The outer factory can recreate it.
            if key not in live_items and factory is not None and is_stand_in(item, DEFAULTDICT):
                live_item = factory()
            else:
                live_item = live_items.get(key)
            items[key] = self.restore_value(live_item, item, is_clock_reading)
        target.clear()
        target.update(items)
        return target

    def _defaultdict(self, factory: list[str] | None) -> Any:
        """Return an empty defaultdict. `factory` is the module and name of a class, or None if it was a function."""
        kind = find_class(*factory) if factory is not None else None
        # The dict will call its factory, so accept only a deque, a class of the script, or a plain Python class.
        if kind is None or not (kind is deque or self._finder.is_script(kind) or can_be_built(kind)):
            raise CheckpointError("it is a defaultdict that does not exist when training begins")
        return defaultdict(kind)

    def _object(self, path: str, module: str, name: str, attributes: list[str]) -> Any:
        """Return the script's object at `path`, or build it from its saved attributes."""
        live = self._objects.get(path)
        is_root = "." not in path  # such as the trainer, which only the script can build
        if live is not None and (is_root or type(live).__qualname__ == name):
            return live

        kind = None if is_root else find_class(module, name)
        if kind is None or not can_be_built(kind):
            raise CheckpointError(f"a {name} does not exist when training begins, and cannot be built")
        # Register the object before it is filled, because its attributes may refer back to it.
        built = self._objects[path] = kind.__new__(kind)  # type: ignore[call-overload]
        try:
            self._fill(path, built, attributes)
        except Exception:
            del self._objects[path]
            raise
        return built

    def _tensor(self, live: Any, saved: torch.Tensor) -> torch.Tensor:
        """Copy `saved` into `live` if that fits and may be written. Otherwise return a tensor with the saved values."""
        device = placement.destination_of(saved)  # None if the checkpoint leaves it open; then any device fits
        if not isinstance(live, torch.Tensor) or (live.shape, live.dtype) != (saved.shape, saved.dtype):
            return saved.to(device or self._finder.device, copy=True)
        if not placement.is_on(live, device):
            return saved.to(device, copy=True)

        # `live` must not be overwritten if it is also another attribute, or is restored elsewhere, as a parameter is.
        holds_other_state = id(live) in self._written or self._finder.is_saved_elsewhere(live)
        # An inference tensor cannot be written, and neither can an expanded one, which has a stride of 0.
        if holds_other_state or live.is_inference() or 0 in live.stride():
            duplicate = saved.to(live.device, copy=True)
            # Keep `live` if it has the saved values anyway. Its address is 0 if it has no memory to compare.
            return live if address(live) and torch.equal(live, duplicate) else duplicate
        self._written.add(id(live))
        live.detach().copy_(saved)
        return live


def _leaf(live: Any, saved: Any) -> Any:
    """Fill a NumPy array in place if it fits. Return a copy of any other value."""
    are_arrays = is_array(saved) and is_array(live)
    if are_arrays and live.flags.writeable and (live.shape, live.dtype) == (saved.shape, saved.dtype):
        live[...] = saved
        return live
    return copy(saved)
