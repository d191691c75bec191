"""The state of a user's sampler: its own state_dict(), or else the data attributes that changed during training.

*Plain data* means scalars, tensors, arrays and standard containers of those. An attribute's *signature* is a summary of
its plain data that changes whenever the data does.
"""

import sys
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from enum import Enum, auto
from itertools import islice
from typing import Any, Final

import torch
from torch.utils.data import Dataset, IterableDataset, Sampler

from zrun.state.data.object_access import attributes_of, items_of, set_attribute
from zrun.state.data.walker import Walker
from zrun.watch.objects.digests import SCALARS, checksum, is_array, is_dense
from zrun.watch.objects.proxies import is_dead_proxy

_CONTAINERS: Final = frozenset({list, tuple, set, deque, dict, defaultdict, OrderedDict, Counter})
_first_seen: Final[weakref.WeakKeyDictionary[Any, dict[str, Any]]] = weakref.WeakKeyDictionary()
"""The signatures of each sampler's attributes, for Baseline.FIRST_SEEN."""


class Baseline(Enum):
    """The values with which a SamplerState compares a sampler's attributes."""

    CREATED = auto()
    """The values at the creation of the SamplerState."""
    COPIED = auto()
    """Like CREATED, but the values are also copied, so that later changes can be undone."""
    FIRST_SEEN = auto()
    """The values when this process first followed the sampler, which may get a new DataLoader in each epoch."""


def has_state_dict(value: Any) -> bool:
    return callable(getattr(value, "state_dict", None)) and callable(getattr(value, "load_state_dict", None))


def is_plain_data(value: Any, depth: int = 6) -> bool:
    """Whether such an attribute is saved when it changes. A container is judged by its first item."""
    if type(value) in _CONTAINERS and depth:
        items = value.values() if isinstance(value, dict) else value
        return all(is_plain_data(item, depth - 1) for item in islice(items, 1))
    return _is_plain_leaf(value)


def _is_plain_leaf(value: Any) -> bool:
    is_numpy_scalar = type(value).__module__ == "numpy" and getattr(value, "ndim", None) == 0
    return type(value) in SCALARS or is_dense(value) or is_array(value) or is_numpy_scalar


def inner_streams(owner: Any) -> dict[str, Any]:
    """The iterable datasets that `owner` holds, directly or in a list, tuple or dict, by their path."""
    streams = {}
    for name, value in attributes_of(owner).items():
        if isinstance(value, IterableDataset):
            streams[name] = value
        elif isinstance(value, list | tuple | dict) and not is_plain_data(value):
            items = enumerate(value.values() if isinstance(value, dict) else value)
            for index, member in items:
                if not is_dead_proxy(member) and isinstance(member, IterableDataset):
                    streams[f"{name}[{index}]"] = member
    return streams


class SamplerState:
    """Saves and restores a sampler, and the samplers inside it. Create it before training.

    It notes a signature of each attribute, and later saves those whose signature differs. Unchanged attributes are not
    saved, so an edited script can set new values. For example, after `sampler.set_epoch(3)` it saves `epoch`, but not
    `seed`. An attribute that refers to the `dataset`, or back to one of the `outer` samplers, is ignored.

    A sampler's own state_dict() takes precedence. With `attributes_only`, that method is ignored, and the search for
    inner samplers also follows their wrappers and iterable datasets.
    """

    def __init__(
        self,
        sampler: Any,
        dataset: Any,
        outer: tuple[Any, ...] = (),
        *,
        attributes_only: bool = False,
        baseline: Baseline = Baseline.CREATED,
    ) -> None:
        self._uses_state_dict = has_state_dict(sampler) and not attributes_only
        self._sampler = sampler
        self._excluded = (dataset, sampler, *outer)

        attributes = self._attributes()
        # A signature is None if the attribute is not plain data. Such an attribute is neither copied nor saved.
        self._signatures = {name: signature_of(value) for name, value in attributes.items()}
        if baseline is Baseline.FIRST_SEEN:
            # A sampler without a hash or weak references cannot be a key. It is treated as for Baseline.CREATED.
            with suppress(TypeError):
                self._signatures = _first_seen.setdefault(sampler, self._signatures)
        copied = attributes if baseline is Baseline.COPIED else {}
        self._copies = {name: deepcopy(value) for name, value in copied.items() if self._signatures[name] is not None}

        inner = self._find_inner(attributes, attributes_only=attributes_only)
        self._inner = {
            name: SamplerState(value, dataset, self._excluded, attributes_only=attributes_only, baseline=baseline)
            for name, value in inner.items()
        }

    def _find_inner(self, attributes: dict[str, Any], *, attributes_only: bool) -> dict[str, Any]:
        """Return the samplers inside this one. With `attributes_only`, their wrappers and streams count too."""
        inner = {
            name: value
            for name, value in attributes.items()
            if isinstance(value, Sampler) or (attributes_only and _leads_to_sampler(name, value))
        }
        if attributes_only:
            streams = inner_streams(self._sampler).items()
            inner |= {path: stream for path, stream in streams if all(stream is not known for known in self._excluded)}
        return inner

    def _attributes(self) -> dict[str, Any]:
        attributes = {} if self._uses_state_dict else attributes_of(self._sampler)
        return {
            name: value
            for name, value in attributes.items()
            if all(value is not excluded for excluded in self._excluded)
        }

    def state_dict(self, *, undoing: bool = False) -> dict[str, Any]:
        """Return {"own": the sampler's own state}, or {"changed": attributes, "inner": the inner samplers' states}.

        With `undoing`, the changed attributes have their initial values, so that loading the state undoes the changes.
        That requires Baseline.COPIED.
        """
        if self._uses_state_dict:
            return {"own": self._sampler.state_dict()}

        # An attribute is left out if it is not plain data (None), or still has its signature of the baseline.
        changed = {
            name: value
            for name, value in self._attributes().items()
            if signature_of(value) not in (None, self._signatures.get(name))
        }
        if undoing:
            changed = self._initial_values(changed)
        inner = {name: sampler.state_dict(undoing=undoing) for name, sampler in self._inner.items()}
        return {"changed": changed, "inner": inner}

    def _initial_values(self, names: Iterable[str]) -> dict[str, Any]:
        """Return each attribute's copy, or else the class's default, such as `epoch = 0`, if there is one."""
        sampler_class = type(self._sampler)
        values = {}
        for name in names:
            if name in self._copies:
                values[name] = self._copies[name]
            elif hasattr(sampler_class, name) and is_plain_data(default := getattr(sampler_class, name)):
                values[name] = default
        return values

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if "own" in state and self._uses_state_dict:
            self._sampler.load_state_dict(state["own"])
        for name, value in state.get("changed", {}).items():
            set_attribute(self._sampler, name, overwrite_or_replace(attributes_of(self._sampler).get(name), value))
        for name, inner in self._inner.items():
            inner.load_state_dict(state.get("inner", {}).get(name, {}))


def _leads_to_sampler(name: str, value: Any) -> bool:
    """Whether an attribute may be or hold a sampler. Lightning wraps a script's sampler in a dataset."""
    wraps_sampler = isinstance(value, Dataset) and "_sampler" in attributes_of(value)
    return wraps_sampler or name.endswith("sampler")


def overwrite_or_replace(current: Any, saved: Any) -> Any:
    """Return `current`, overwritten in place with `saved`, or `saved` itself if that is not possible.

    The script may hold another reference to the value, for example to change a sampler's weights.
    """
    if type(current) is not type(saved):
        return saved
    if is_dense(saved) or is_array(saved):
        # A tensor that is not contiguous may be a view from `expand`, whose elements share their memory.
        writable = current.flags.writeable if is_array(saved) else current.is_contiguous() and not current.requires_grad
        if not writable or (current.shape, current.dtype) != (saved.shape, saved.dtype):
            return saved
        current[...] = saved
    elif isinstance(saved, list):
        current[:] = saved
    elif isinstance(saved, (dict, set)):
        current.clear()
        current.update(saved)
    else:
        return saved
    return current


class _Exact(Walker):
    """A walker whose fingerprints cover every element. It notes whether it has met anything but plain data."""

    budget = sys.maxsize

    def __init__(self) -> None:
        super().__init__()
        self.is_plain = True

    def sample(self, container: Any, _budget: int) -> list[tuple[Any, Any]]:
        if isinstance(container, dict):
            for key in container:
                # Called only to clear `is_plain` if the key is not plain data.
                self.fingerprint(key)
        return items_of(container) if self.is_plain else []

    def fingerprint(self, value: Any, _budget: int | None = None, nesting: int = 6) -> Any:
        is_container = type(value) in _CONTAINERS and nesting > 0
        self.is_plain = self.is_plain and (is_container or _is_plain_leaf(value))
        return super().fingerprint(value, self.budget, nesting) if self.is_plain else None

    def of_tensor(self, tensor: torch.Tensor) -> Any:
        return tensor.dtype, tensor.shape, checksum(tensor)


def signature_of(value: Any) -> tuple[Any, ...] | None:
    """Compares equal for equal data; None for anything but plain data."""
    walker = _Exact()
    fingerprint = walker.fingerprint(value)
    return (type(value), fingerprint) if walker.is_plain else None
