"""Walks the script's objects, and lists the attributes that may be state, under paths such as `callback.meter.count`.

The walk enters each *owner*, which is an object that is saved attribute by attribute. `Attributes` has the rules for
what is an owner, and for which of its attributes count.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

from torch import nn

from zrun.state.attributes.attributes import SELF, Attributes, metric_state_names, owner_of
from zrun.state.attributes.fingerprints import Fingerprinter, is_stateful, is_watched
from zrun.state.data.object_access import items_of
from zrun.state.data.walker import CONTAINERS, Found, Walker, is_random_generator, is_walkable
from zrun.watch.process.own_modules import is_user_module

_PROBED_ITEMS: Final = 256
_PROBED_INNER_ITEMS: Final = 8
_PROBED_LEVELS: Final = 3


class AttributeSurvey(Fingerprinter):
    """One walk over the owners. `attributes` has what it found, by `owner.attribute`, each after its owner.

    `Walker.walk` yields an entry for each value, beginning with the top-level owners, which have no `holder`. It then
    calls two overrides: `items` for what to follow as `path[key]`, and `members` for what to follow as `path.name`. If
    both return None, it does not enter the value.
    """

    _rules: Attributes

    def __init__(self, rules: Attributes, is_late: Callable[[str, Any], bool] = lambda _path, _value: False) -> None:
        """Do the walk.

        An object `is_late` if training has created it, like a meter that a callback makes at its first step. A
        restarted script lacks such an object.
        """
        rules.forget_addresses()
        super().__init__(rules)
        self.owners: dict[str, Found] = {}
        self.attributes: dict[str, Found] = {}
        self._is_late = is_late
        for entry in self.walk(rules.owners().items()):
            if entry.is_attribute:
                self.attributes[entry.path] = entry

    def state_of(self, entry: Found) -> tuple[type, type, Any]:
        """Return a small value that changes when the attribute does."""
        return type(owner_of(entry)), type(entry.value), self.fingerprint(entry.value, entry.budget)

    def items(self, entry: Found) -> list[tuple[Any, Any]] | None:
        """Follow a container only if it may lead to an owner, and either whole or not at all."""
        container = entry.value
        if self._is_module_outside_models(entry):
            return list(container.named_children()) or None
        if not isinstance(container, (list, tuple, dict, deque)) or not _may_hold_objects(container):
            return None
        # The entry's `budget` is the number of values that the walk may still visit below it. In a longer container,
        # no owner is found, and so the attributes of its items are not listed.
        return items_of(container) if len(container) <= min(entry.budget, self.max_items) else []

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        """Return the attributes to walk if `entry` is an owner, or None if it is saved whole or not at all.

        For a `meter` of one of the script's classes, with an attribute `count`, the state is found under:

            it has no state_dict(), or is late     callback.meter.count
            it has one                             callback.meter, which is not entered
            it has one, and is an item of a list   callback.meters[0].self and callback.meters[0].count
        """
        rules = self._rules
        owner = entry.value
        is_root = entry.holder is None

        # A metric or a module of the user's own that is no part of a model, such as one that a callback holds.
        is_extra_module = self._is_module_outside_models(entry) and (
            metric_state_names(owner) or is_user_module(type(owner).__module__)
        )
        if is_extra_module and self._is_late(entry.path, owner):
            return None  # a restart would lack it, and cannot build a module from its attributes

        is_owner = is_extra_module or is_root or rules.is_owner(owner)
        if not is_owner:
            # The walk ends here. If nothing saves the object, `zrun describe` lists it as seen only in part.
            is_saved_whole = isinstance(owner, (nn.Module, *CONTAINERS)) or is_random_generator(owner)
            if is_watched(owner) and not is_saved_whole and not rules.is_saved_elsewhere(owner):
                self.opaque_objects[entry.path] = owner
            return None

        uses_state_dict = is_stateful(owner) and not self._is_built_from_attributes(entry)
        if uses_state_dict:
            if entry.is_attribute:
                return None  # the holder's attribute is saved through this state_dict()
            # An item of a list, or a top-level owner, is nobody's attribute. So its state_dict() needs a path.
            path = f"{entry.path}.{SELF}"
            if not rules.is_exempt(path, owner):
                self.attributes[path] = Found(path, owner, self.budget, holder=entry, key=SELF)

        self.owners[entry.path] = entry
        return rules.of(entry.path, owner)

    def _is_built_from_attributes(self, entry: Found) -> bool:
        """Whether a restart lacks this object of the script, so that there is nothing to load a state_dict() into."""
        if entry.holder is None:
            return False
        return self._rules.is_script(type(entry.value)) and self._is_late(entry.path, entry.value)

    def _is_module_outside_models(self, entry: Found) -> bool:
        """Whether it is a module outside the models. Its parameters and buffers are saved with its holder."""
        return (
            entry.holder is not None
            and isinstance(entry.value, nn.Module)
            and not self._rules.is_saved_elsewhere(entry.value)
        )


def _may_hold_objects(container: Any) -> bool:
    """Judge a long container by a sample, so that the rows of a data set are not walked."""
    if len(container) <= _PROBED_ITEMS:
        return True
    probe = Walker()
    values = [item for _, item in probe.sample(container, _PROBED_ITEMS)]
    # Descend level by level, so that an object in a nested row such as `{"meters": [Meter()]}` is found too.
    for _ in range(_PROBED_LEVELS):
        if any(is_walkable(member) and not isinstance(member, CONTAINERS) for member in values):
            return True
        containers = [member for member in values if isinstance(member, CONTAINERS)][:_PROBED_ITEMS]
        values = [item for inner in containers for _, item in probe.sample(inner, _PROBED_INNER_ITEMS)]
    return False
