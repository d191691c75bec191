"""Compares the Session's objects with how they started, and names what changed but would not be restored.

A `Scan` has an entry for each attribute that no checkpoint is known to restore, by a path such as `model.head.scale`.
The entry's *fingerprint* changes with the value. A *component* is one object that the Session was given.
"""

from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import Any, NamedTuple

from torch import nn
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.parameter import is_lazy

from zrun.core.strings.formatting import format_list
from zrun.restart.verify.results import FoundRisk, Risk
from zrun.state.audit.exemptions import Exemptions
from zrun.state.audit.scan import Entry, Scan, label_of
from zrun.state.audit.scratch import is_scratch
from zrun.state.audit.usage import usage_of
from zrun.state.components.train_state import SAMPLER, TrainState


class _Attribute(NamedTuple):
    """One attribute of all instances of a class, such as `scale` in every layer. It is reported once."""

    component: str
    owner: type
    name: str


class Changes:
    """Scans the objects when the loop begins, after any restore. Each `check` scans them again and compares."""

    def __init__(self, train_state: TrainState) -> None:
        self._train_state = train_state
        self._exemptions = Exemptions()
        scan = Scan(train_state)
        self.cost = scan.fingerprint_count
        """The work that the latest scan took, by which the caller decides how often to check."""
        self._initial = scan.entries
        self._structure = _structure(scan)
        self._buffers = _buffers(scan)
        self._lazy = {path for path, form in self._structure.items() if form is None}
        """The paths of the lazy modules and parameters, which are expected to change in the first forward pass."""
        self._reported: set[_Attribute] = set()
        self._has_reported_structure = False
        self._has_reported_overflow = False

    def check(self, values: Mapping[str, Any] | None = None) -> list[FoundRisk]:
        """Return the risks that have not been reported yet.

        If the state has just been collected for a save, `values` has its saved values by key. Without them, some
        attributes cannot be judged.
        """
        scan = Scan(self._train_state, captured=values is not None)
        self.cost = scan.fingerprint_count

        # Compare dtypes only at a save. At other times, FSDP2 may expose its parameters in the compute dtype.
        reshaped = self._reshaped_paths(scan, compare_dtypes=values is not None)
        risks = []
        if reshaped and not self._has_reported_structure:
            self._has_reported_structure = True
            message = f"the model's structure changed during training ({format_list(reshaped, 4)})"
            risks.append(FoundRisk(Risk.MODEL_CHANGED, f"{message}: a restarted script builds the original structure"))

        if not scan.is_complete and not self._has_reported_overflow:
            self._has_reported_overflow = True
            message = "the Session's objects hold too many others, so a change in some of them would go unnoticed"
            risks.append(FoundRisk(Risk.STATE_NOT_SAVED, message))

        for attribute, paths in self._unsaved_changes(scan, values, reshaped).items():
            if attribute not in self._reported:
                self._reported.add(attribute)
                owner = attribute.owner.__name__
                message = f"{format_list(paths, 4)} (in {owner}) changed during training but is not saved"
                risks.append(FoundRisk(Risk.STATE_NOT_SAVED, message))
        return risks

    def _unsaved_changes(
        self, scan: Scan, values: Mapping[str, Any] | None, reshaped: list[str]
    ) -> dict[_Attribute, list[str]]:
        """Return the paths at which each attribute has changed, and would not be restored."""
        saved_keys = cache(partial(_saved_keys, values or {}))
        explained = {*reshaped, *self._lazy}
        groups: dict[_Attribute, list[str]] = {}
        for path, entry in self._changed(scan):
            component, _, saved_as = entry.ownership
            # `saved_as` is set if the object loads whatever its state has, as with `self.__dict__.update(state)`. The
            # attribute is then restored if the saved state has that key. Without `values`, assume that it has.
            if saved_as is not None and (values is None or saved_as.strip("_") in saved_keys(component)):
                continue
            # Do not name `model.stats[0]` if one of its outer paths, `model` or `model.stats`, is explained already.
            outer_paths = (path[:end] for end, character in enumerate(path) if character in ".[")
            if explained.isdisjoint(outer_paths):
                explained.add(path)
                groups.setdefault(_Attribute(component, entry.owner, entry.attribute), []).append(path)
        return groups

    def _changed(self, scan: Scan) -> list[tuple[str, Entry]]:
        """Return the attributes that have changed, sorted so that an object precedes its attributes."""
        changed = []
        epochs = getattr(self._train_state.loader, "recent_epochs", ())
        for path, entry in scan.entries.items():
            before = self._initial[path].fingerprint if path in self._initial else None
            if before == entry.fingerprint or self._exemptions.covers(path, entry.owner):
                continue

            # An int is its own fingerprint. A dataset's epoch number needs no saving, because set_epoch() runs again.
            is_in_dataset = entry.ownership.component == "dataset"
            if is_in_dataset and type(entry.fingerprint) is int and entry.fingerprint in epochs:
                continue
            # A scratch attribute is always overwritten before it is read, so a resume does not need its value.
            if is_scratch(entry.owner, entry.attribute, tensor=entry.holds_tensor):
                continue

            # Library layers set and clear derived attributes on their own.
            is_library_layer = issubclass(entry.owner, nn.Module) and not usage_of(entry.owner).user_classes
            was_set_or_cleared = before is None or entry.fingerprint is None
            if is_library_layer and was_set_or_cleared:
                continue
            changed.append((path, entry))
        return sorted(changed, key=lambda change: change[0])

    def _reshaped_paths(self, scan: Scan, *, compare_dtypes: bool) -> list[str]:
        """Return the modules, parameters and buffers that a restarted script would build differently."""
        structure = _structure(scan)
        changed = set()
        for path in (self._structure.keys() | structure.keys()) - self._lazy:
            before = self._structure.get(path) or ()
            now = structure.get(path) or ()
            # Each is (class,), (shape,) or (shape, dtype). It is empty if the path does not exist.
            has_other_class_or_shape = before[:1] != now[:1]
            if has_other_class_or_shape or (compare_dtypes and before != now):
                changed.add(path)
        # A buffer counts only if it was removed, because a restore can add and resize buffers.
        return sorted(changed | (self._buffers - _buffers(scan)))


def _structure(scan: Scan) -> dict[str, tuple[Any, ...] | None]:
    """Return, by path, (class,) for each module and (shape, dtype) for each parameter. A lazy one gets None."""
    structure: dict[str, tuple[Any, ...] | None] = {}
    for component, model in scan.models.items():
        label = label_of(component)
        for name, module in model.modules.items():
            structure[f"{label}.{name}".rstrip(".")] = None if isinstance(module, LazyModuleMixin) else (type(module),)
        for name, parameter in model.parameters.items():
            if model.can_cast(parameter):  # a restore would cast it to the saved dtype, so only its shape matters
                structure[f"{label}.{name}"] = (tuple(parameter.shape),)
            else:
                structure[f"{label}.{name}"] = None if is_lazy(parameter) else model.describe(parameter)
    return structure


def _buffers(scan: Scan) -> set[str]:
    """Return the paths of the buffers."""
    return {f"{label_of(component)}.{name}" for component, model in scan.models.items() for name in model.buffers}


def _saved_keys(values: Mapping[str, Any], component: str) -> set[str]:
    """Return the keys, at any depth, of what the component's own state_dict() or get_extra_state() returned.

    Every string in that state counts. It is shortened to a bare attribute name, so "head._scale" becomes "scale".
    """
    states = [
        value
        for key, value in values.items()
        if key == (SAMPLER if component == "sampler" else component)
        or key.startswith(f"custom/{component}")
        or (key.startswith(f"{component}/") and key.endswith("._extra_state"))
    ]
    return {text.rpartition(".")[2].strip("_") for text in _strings(states)}


def _strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        yield from _strings([*value, *value.values()])
    elif isinstance(value, list):
        for element in value:
            yield from _strings(element)
