"""Saves the attributes of a dataset that change while it is read, such as a cursor of its own.

A dataset also holds its data, caches and open files, which cannot be saved. Say that reading has changed both
`shard_index` and the open `shard_file`. Restoring only the index would leave it at odds with the file. So the changes
are restored either all or not at all, and the user is told what is left out.

A *signature* is a cheap value that changes when the attribute does. A save stores `pack(changes())`, which is one
string, and a resume passes that string to `restore`.
"""

import weakref
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any, Final, NamedTuple

from torch.utils.data import Dataset, IterableDataset

from zrun.core.errors import CheckpointError
from zrun.state.data.object_access import attributes_of, dict_of, set_attribute
from zrun.state.data.sampler_state import has_state_dict, is_plain_data, overwrite_or_replace, signature_of
from zrun.state.marks import packing
from zrun.watch.objects.digests import SCALARS, sampled_digest, version_of

_MAX_BYTES: Final = 4096 * packing.ITEM_BYTES
_MAX_BYTES_PER_READ: Final = 256 * packing.ITEM_BYTES
_MAX_DATASETS: Final = 16
"""How many nested datasets are examined. Changes in any further ones are neither saved nor reported."""

_Key = tuple[int, str]
"""The number of a dataset among those of `nested_datasets`, and the name of its attribute."""
Changes = dict[_Key, Any]


class _DatasetBaseline(NamedTuple):
    """A dataset as this process first saw it."""

    signatures: dict[_Key, Any]
    values: Changes
    """Copies of the attributes that are small plain data."""


_first_seen: Final[dict[int, _DatasetBaseline]] = {}
"""The baselines by the dataset's id. They are global, because a dataset may get a new DataLoader in each epoch."""


def nested_datasets(dataset: Any) -> list[Any]:
    """Return the dataset and those that it wraps, except for wrapped streams that have their own state_dict()."""
    datasets = [dataset]
    for owner in datasets:  # grows during the iteration
        for value in attributes_of(owner).values():
            items = [value]
            if type(value) in (list, tuple):
                items = value[:_MAX_DATASETS]
            for item in items:
                is_new = issubclass(type(item), Dataset) and all(item is not known for known in datasets)
                if is_new and not _restores_itself(item) and len(datasets) < _MAX_DATASETS:
                    datasets.append(item)
    return datasets


def _restores_itself(dataset: Any) -> bool:
    return isinstance(dataset, IterableDataset) and has_state_dict(dataset)


class DatasetAttributes:
    """Compares the rank's copy of a dataset with how this process first saw it.

    A loader's workers have copies of their own, which this class does not see.
    """

    def __init__(self, dataset: Any) -> None:
        self.is_stream = isinstance(dataset, IterableDataset)
        self.unsaved_attributes: list[str] = []
        """The data attributes that the last call of `changes` has left out."""
        self._datasets = nested_datasets(dataset)
        self._changed_keys: list[_Key] | None = []
        """The attributes that `changes` last found changed, or None if one of them could not be saved."""

        baseline = _first_seen.get(id(dataset))
        if baseline is None:
            attributes = self._attributes()
            copies = {key: deepcopy(value) for key, value in attributes.items() if _exact_signature(value)}
            baseline = _DatasetBaseline({key: _signature(value) for key, value in attributes.items()}, copies)
            # The entry must go with the dataset, whose id may be reused. Without weak references, there is no entry.
            with suppress(TypeError):
                weakref.finalize(dataset, _first_seen.pop, id(dataset), None)
                _first_seen[id(dataset)] = baseline
        self._initial_signatures = baseline.signatures
        self._initial_values = baseline.values

    def _attributes(self) -> Changes:
        return {
            (number, name): value
            for number, dataset in enumerate(self._datasets)
            for name, value in attributes_of(dataset).items()
        }

    def changes(self) -> Changes | None:
        """Look at every attribute, and return copies of the changed ones, or None if any of those cannot be saved."""
        attributes = self._attributes().items()
        changed = {key: value for key, value in attributes if _signature(value) != self._initial_signatures.get(key)}
        if all(map(_is_restorable, changed.values())):
            self.unsaved_attributes = []
            self._changed_keys = list(changed)
            return deepcopy(changed)

        self._changed_keys = None
        # A stream with its own state_dict() is saved through that, so nothing of it counts as missing.
        if not _restores_itself(self._datasets[0]):
            # Name only data such as `shard_index`, and not objects such as the open `shard_file`.
            keys = [key for key, value in changed.items() if is_plain_data(value)]
            self.unsaved_attributes = [self._full_name(number, name) for number, name in keys]
        return None

    def changes_before_read(self) -> Changes | None:
        """A cheap form of `changes`, for use before each batch: copy only the attributes that it last found changed.

        Returns None if there are none, or if they are not small plain data. A stream also gives None, because its
        attributes are saved only between epochs.
        """
        if self.is_stream or not self._changed_keys:
            return None
        attributes = self._attributes()
        changed = {key: attributes[key] for key in self._changed_keys if key in attributes}
        if packing.fits(changed, _MAX_BYTES_PER_READ) and all(map(is_plain_data, changed.values())):
            return deepcopy(changed)
        return None

    def restore(self, packed: str | None) -> None:
        """Apply saved changes, and undo any others: a framework may have read a batch before the resume."""
        if packed is None:
            return
        for number, name in self.changes() or ():
            if (number, name) in self._initial_values:
                self._set(number, name, deepcopy(self._initial_values[number, name]))
            elif hasattr(type(self._datasets[number]), name):
                # The attribute began as a default of the class. Removing it from the instance uncovers that again.
                getattr(self._datasets[number], "__dict__", {}).pop(name, None)
        self.update(packed)

    def update(self, packed: str | None) -> None:
        """Apply saved changes only."""
        if packed is not None:
            for number, name, value in packing.unpack(packed):
                if number < len(self._datasets):  # an edited script may nest fewer datasets than the save has
                    self._set(number, name, value)
            # Called to update `_changed_keys` and `unsaved_attributes`.
            self.changes()

    def names_in(self, packed: str) -> list[str]:
        """Name the attributes that saved changes would set."""
        changes = packing.unpack(packed)
        return [self._full_name(number, name) for number, name, _ in changes if number < len(self._datasets)]

    def _full_name(self, number: int, name: str) -> str:
        return f"{type(self._datasets[number]).__name__}.{name}"

    def _set(self, number: int, name: str, value: Any) -> None:
        dataset = self._datasets[number]
        # A container or tensor is overwritten in place, since the script may hold another reference to it.
        set_attribute(dataset, name, overwrite_or_replace(attributes_of(dataset).get(name), value))


def pack(changes: Mapping[_Key, Any] | None) -> str | None:
    """Return the changes as one string. Return None if they cannot be stored, and `restore` then does nothing."""
    if changes is None:
        return None
    try:
        return packing.pack([[*key, value] for key, value in changes.items()])
    except CheckpointError:
        return None


def _is_restorable(value: Any) -> bool:
    """Return whether a changed value may be restored.

    The value True is never restored: a flag such as `is_open` may stand for work that the new process has not done.
    """
    if value is True:
        return False
    return _exact_signature(value) is not None


def _exact_signature(value: Any) -> Any:
    """Return a signature of the whole value, or None unless it is plain data and small enough to be saved."""
    if type(value) in SCALARS and not isinstance(value, (str, bytes)):
        return type(value), repr(value)
    if packing.fits(value, _MAX_BYTES):
        return signature_of(value)
    return None


def _signature(value: Any) -> Any:
    """Return a value that changes with the attribute. For large data and for objects, it may miss a change."""
    if (exact := _exact_signature(value)) is not None:
        return exact
    if issubclass(type(value), Dataset):
        return id(value)  # the attributes of nested datasets are compared separately
    if is_plain_data(value):
        # This is large data, so only a sample is hashed. A tensor's version counts its changes in place.
        return id(value), len(value), version_of(value), sampled_digest(value)
    if type(value) in (list, dict):
        return id(value), len(value)
    # Of any other object, look only at the direct attributes.
    members = tuple(dict_of(value).values())
    return id(value), [_member_signature(member) for member in members]


def _member_signature(member: Any) -> str | int:
    if type(member) in (int, float):
        return repr(member)
    return id(member)
