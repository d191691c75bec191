"""Converts immutable values, or *atoms*, to JSON and back. The script's other values are saved by survey.py.

Plain scalars stand for themselves. Any other atom is a dict with one key: `range(3)` is `{"range": [0, 3, 1]}`. The
keys are part of the stored format. Classes, built-in functions and modules are saved by name. Decoding imports nothing
and calls none of the script's code.
"""

import datetime as dt
import re
import sys
from collections.abc import Callable
from enum import Enum
from pathlib import Path, PurePath, PurePosixPath
from types import BuiltinFunctionType, ModuleType
from typing import Any, Final

import torch

from zrun.state.attributes.attribute_values import find_class

PLAIN: Final = frozenset({type(None), bool, int, float, str})
MAX_TEXT: Final = 1 << 16
"""A longer string is no atom, because it may be a corpus."""
_MAX_TUPLE: Final = 16
_OF_TORCH: Final = (torch.dtype, torch.layout, torch.memory_format)


class _Missing:
    """The type of MISSING."""


MISSING: Final = _Missing()
"""Stands for a value that does not exist, is no atom or cannot be made."""


def encode(value: Any) -> Any:
    """Return an atom as JSON, or MISSING for any other value."""
    kind = type(value)
    if kind in PLAIN:
        return MISSING if kind is str and len(value) > MAX_TEXT else value
    if kind in {list, dict}:  # a shortcut for the most common values that are no atoms
        return MISSING
    if kind is torch.Size or (kind in {tuple, frozenset} and len(value) <= _MAX_TUPLE):
        items = [encode(item) for item in value]
        if any(item is MISSING for item in items):
            return MISSING
        return {kind.__name__: sorted(items, key=repr) if kind is frozenset else items}
    if kind in _ENCODERS:
        return _ENCODERS[kind](value)
    return _encode_instance(value, kind)


def _encode_instance(value: Any, kind: type) -> Any:
    if issubclass(kind, type):
        return {"class": name_of(value)}
    if issubclass(kind, ModuleType):
        # This avoids the module's own attribute lookup, which could make a lazy module load.
        return {"module": object.__getattribute__(value, "__dict__").get("__name__")}
    if issubclass(kind, Enum):
        return {"enum": [*name_of(kind), value.name]}
    if issubclass(kind, _OF_TORCH):
        return {"named": ["torch", str(value).removeprefix("torch.")]}
    # A bound method such as `items.append` is no atom, because its object has state.
    if kind is BuiltinFunctionType and (value.__self__ is None or isinstance(value.__self__, (ModuleType, type))):
        return {"named": [value.__module__, value.__name__]}
    if issubclass(kind, PurePath):
        return {"path" if issubclass(kind, Path) else "pure_path": str(value)}

    numpy = sys.modules.get("numpy")
    if numpy is not None and issubclass(kind, numpy.generic):
        return {"numpy": [value.dtype.str, value.tobytes().hex()]}
    if numpy is not None and issubclass(kind, (numpy.dtype, numpy.ufunc)):
        return {"dtype": value.str} if issubclass(kind, numpy.dtype) else {"named": ["numpy", value.__name__]}

    if issubclass(kind, (int, float, str)) and kind is not str:
        # This is a subclass, such as `class Label(str)`. Making one would run the script's code, so the tag "like" has
        # no decoder, and the value can only be compared.
        return {"like": [*name_of(kind), str(value)]}
    return MISSING


_ENCODERS: Final[dict[type, Callable[[Any], Any]]] = {
    bytes: lambda value: {"bytes": value.hex()} if len(value) <= MAX_TEXT else MISSING,
    complex: lambda value: {"complex": [value.real, value.imag]},
    range: lambda value: {"range": [value.start, value.stop, value.step]},
    slice: lambda value: _encode_slice(encode((value.start, value.stop, value.step))),
    type(...): lambda _: {"named": ["builtins", "Ellipsis"]},
    torch.device: lambda value: {"device": str(value)},
    dt.datetime: lambda value: {"datetime": value.isoformat()},
    dt.date: lambda value: {"date": value.isoformat()},
    dt.timedelta: lambda value: {"timedelta": [value.days, value.seconds, value.microseconds]},
    re.Pattern: lambda value: {"pattern": [encode(value.pattern), value.flags]},
}


def _encode_slice(bounds: Any) -> Any:
    return MISSING if bounds is MISSING else {"slice": bounds}


def decode(atom: Any) -> Any:
    """Invert `encode`. Returns MISSING for something that this process does not have."""
    if type(atom) is not dict:
        return atom
    ((tag, payload),) = atom.items()
    return _DECODERS[tag](payload) if tag in _DECODERS else MISSING


def _decode_all(kind: Callable[[list[Any]], Any], payload: list[Any]) -> Any:
    items = [decode(item) for item in payload]
    return MISSING if any(item is MISSING for item in items) else kind(items)


def _decode_numpy(payload: list[str]) -> Any:
    """Make a NumPy scalar from [dtype, bytes in hex]."""
    return sys.modules["numpy"].frombuffer(bytes.fromhex(payload[1]), payload[0])[0]


def _decode_dtype(payload: str) -> Any:
    return sys.modules["numpy"].dtype(payload)


_DECODERS: Final[dict[str, Callable[[Any], Any]]] = {
    "tuple": lambda payload: _decode_all(tuple, payload),
    "frozenset": lambda payload: _decode_all(frozenset, payload),
    "Size": torch.Size,
    "bytes": bytes.fromhex,
    "complex": lambda payload: complex(*payload),
    "range": lambda payload: range(*payload),
    "slice": lambda payload: slice(*decode(payload)),
    "device": torch.device,
    "datetime": dt.datetime.fromisoformat,
    "date": dt.date.fromisoformat,
    "timedelta": lambda payload: dt.timedelta(*payload),
    "pattern": lambda payload: re.compile(decode(payload[0]), payload[1]),
    "class": lambda payload: find_class(*payload) or look_up(*payload),
    "module": lambda payload: sys.modules.get(payload, MISSING),
    "enum": lambda payload: getattr(find_class(*payload[:2]), "__members__", {}).get(payload[2], MISSING),
    "named": lambda payload: look_up(*payload),
    "path": Path,
    "pure_path": PurePosixPath,
    "numpy": _decode_numpy,
    "dtype": _decode_dtype,
}


def is_same(first: Any, second: Any) -> bool:
    """Whether two encoded values are equal. Unlike for `==`, NaN equals itself, and 1 differs from 1.0 and True."""
    return first is second or repr(first) == repr(second)


def name_of(named: Any) -> list[str]:
    """Return the module and the qualified name of a class or function."""
    return [str(named.__module__), named.__qualname__]


def look_up(module: str, name: str) -> Any:
    """Return what has this qualified name in a module that is imported already, or MISSING."""
    target: Any = sys.modules.get(module, MISSING)
    for part in name.split("."):
        target = getattr(target, "__dict__", {}).get(part, MISSING)
    return target
