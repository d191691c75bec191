"""Notices when training changes the globals of a library. They are not saved, so zrun then stops saving the loop.

It watches the packages that the script's source names: the numbers, flags, strings, arrays and random generators in
their modules and classes, a few levels deep. Something that only appears, such as an entry of a registry, is no change.

Python, torch and *services* such as logging and wandb keep harmless statistics in their globals. There it watches only
the plain values that the script itself names, such as a counter that it keeps in `builtins`.
"""

import functools
import itertools
import re
import sys
import threading
from collections.abc import Collection, Iterable, Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any, Final

import torch

from zrun.capture.refusal import refuse_value
from zrun.capture.script import frames
from zrun.capture.script.own_code import OwnCode
from zrun.capture.variables.views.services import is_plain_library, is_service
from zrun.state.audit.exemptions import Exemptions
from zrun.state.data.object_access import dict_of, items_of
from zrun.state.data.walker import CONTAINERS, FUNCTIONS, Found, Walker, is_random_generator
from zrun.watch.objects import digests
from zrun.watch.objects.digests import SCALARS

_BOOKKEEPING: Final = re.compile(r"cache|warn|logg|registry|initiali[sz]ed", re.IGNORECASE)
_NUMBERS: Final = frozenset({bool, int, float})
_LOOKED_AT_ITEMS: Final = 64
_NO_DATA: Final = (type, ModuleType, threading.Thread, *FUNCTIONS)


class _Scan(Walker):
    """Walks some globals once, and fills `entries` with a comparable summary of each value that it reaches.

    It leaves out the objects in `saved`, whose changes do no harm because zrun saves them. The limits below keep the
    scan short, at the price that a change deeper down, or in an item that is not sampled, goes unnoticed.
    """

    max_items = 8
    max_depth = 3

    def __init__(self, saved: Iterable[Any]) -> None:
        super().__init__()
        self.entries: dict[str, Any] = {}
        """The summaries by path, such as `{"lib.config.calls": "3"}`."""
        # zrun always saves NumPy's global generator.
        numpy_global_generator = dict_of(sys.modules.get("numpy.random.mtrand")).get("_rand")
        self._saved_ids = {id(part) for value in (*saved, numpy_global_generator) for part in (value, dict_of(value))}
        """The ids of the saved objects, and of their `__dict__`s."""

    def run(self, roots: Iterable[tuple[str, Any]]) -> None:
        for entry in self.walk(self._watched(roots).items()):
            value = entry.value
            if type(value) in SCALARS:
                self.entries[entry.path] = repr(value)
            elif isinstance(value, CONTAINERS) and id(value) not in self.paths:
                # `paths` has the values that the Walker has entered, so a container with two names is recorded once.
                self._add_container(entry.path, value)
            elif _is_numerical(value):
                self.entries[entry.path] = self.fingerprint(value)

    def _add_container(self, path: str, container: Any) -> None:
        """Record a container's length and numbers if it holds numbers, and the strings of a small dict."""
        items = items_of(container, _LOOKED_AT_ITEMS)
        numbers = [item for _, item in items if type(item) in _NUMBERS]
        holds_numbers = bool(numbers) or any(_is_numerical(item) for _, item in items[:1])
        # A list of losses that grows is a change. A list of handlers that grows is none, so its summary is constant.
        self.entries[path] = repr([len(container), numbers]) if holds_numbers else ""
        if isinstance(container, dict) and len(container) <= _LOOKED_AT_ITEMS:
            self.entries |= {f"{path}[{key}]": item for key, item in items if type(key) is type(item) is str}

    def _watched(self, pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
        """Filter (name, value) pairs: drop what is no data, is saved anyway, or is named like a cache or a registry."""
        data = ((key, member) for key, member in pairs if _is_data(member) and id(member) not in self._saved_ids)
        return {key: member for key, member in data if type(key) is not str or not _BOOKKEEPING.search(key)}

    # Overrides of the Walker. `items` and `members` say what to follow in a value, and the others give fingerprints.

    def items(self, entry: Found) -> list[tuple[Any, Any]] | None:
        items = super().items(entry)
        return list(self._watched(items).items()) if items else items

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        members = super().members(entry)
        return self._watched(members.items()) if members else members

    def of_tensor(self, tensor: torch.Tensor) -> Any:
        # The Walker reads a sample of the values, which would wait for a GPU. There, use the version counter.
        return super().of_tensor(tensor) if tensor.is_cpu else (tensor.shape, digests.version_of(tensor))

    def of_object(self, value: Any, budget: int, nesting: int) -> Any:
        return repr(value) if type(value) is itertools.count else super().of_object(value, budget, nesting)


class LibraryGlobals:
    """Compares each value with what it was when first seen."""

    def __init__(self, own: OwnCode) -> None:
        self._own_code = own
        self._first_summaries: dict[str, Any] = {}

    def check(self, saved: Collection[Any]) -> None:
        """Raise RefusalError if a library's global has changed. `saved` has the objects that zrun saves anyway."""
        scan = _Scan(saved)
        scan.run(self._roots())
        for path, summary in scan.entries.items():
            # The user can exempt a harmless global, by listing it in `checkpoint.transient`.
            if self._first_summaries.setdefault(path, summary) != summary and not Exemptions().covers(path):
                raise refuse_value(path, "belongs to a library and is not saved, but training changes it")

    def _roots(self) -> Iterator[tuple[str, Any]]:
        """Yield the path and the value of each global to watch."""
        for name, module in list(sys.modules.items()):
            package = name.partition(".")[0]
            # Skip the packages that the script's source never mentions, and the script's own modules.
            if package not in self._own_code.words or self._own_code.includes_module(name):
                continue
            members = dict(dict_of(module))
            if is_plain_library(name):
                yield from _data_of_module(name, members)
            elif name == package:
                # This is Python, torch or a service, where only the scalars that the script names count.
                named = self._own_code.words.intersection(members)
                yield from ((f"{name}.{key}", members[key]) for key in named if type(members[key]) in SCALARS)


def _data_of_module(module: str, members: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the path and the value of a module's global data, and of the attributes of the classes that it defines."""
    for name, value in members.items():
        if issubclass(type(value), type) and vars(value).get("__module__") == module:
            data = frames.data_of_class(value)
            yield from ((f"{module}.{name}.{key}", member) for key, member in data.items())
        elif _is_data(value) and not frames.is_special(name):
            yield f"{module}.{name}", value


def _is_data(value: Any) -> bool:
    kind: type = type(value)
    return _holds_data(kind)


@functools.cache
def _holds_data(kind: type) -> bool:
    """Return whether the instances of a class are worth watching.

    None is not, so that a global may be filled later. Nor is a proxy: any look at it may run its code.
    """
    bases = [vars(base) for base in kind.__mro__[:-1]]
    is_proxy = any("__class__" in base or type(base.get("__getattribute__")) is FunctionType for base in bases)
    return not (kind is type(None) or is_proxy or issubclass(kind, _NO_DATA) or is_service(kind))


def _is_numerical(value: Any) -> bool:
    if not _is_data(value):
        return False
    return (
        digests.is_dense(value)
        or digests.is_array(value)
        or is_random_generator(value)
        or type(value) is itertools.count
    )
