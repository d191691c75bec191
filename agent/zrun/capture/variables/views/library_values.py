"""Views the values of NumPy, pandas, Arrow, PIL, tqdm and ctypes.

A View has a `shape`, which cannot be changed in place, a `content`, which can, and the `items` and `members` that the
value holds. A resume cannot make a value of the kind FIXED, and only checks its shape.
"""

import array
import ctypes
import sys
import zlib
from typing import Any, Final

import torch

from zrun.capture.variables import bulk
from zrun.capture.variables.atoms import name_of
from zrun.capture.variables.views.view import Kind, UnseenError, View
from zrun.state.data.walker import dict_of

_LOOKED_AT_ROWS: Final = 4
_COMPARED_MAP_BYTES: Final = 64 << 20
"""NumPy maps a file for writing by default, and a larger one is likely to be a data set."""


def view_library_value(value: Any) -> View | None:
    """View a value of a library that needs special treatment. Return None for any other value."""
    kind = type(value)
    package = str(kind.__module__).partition(".")[0]
    if package == "numpy" and issubclass(kind, sys.modules["numpy"].ndarray):
        return _of_array(value)
    if package == "tqdm":
        return View(Kind.FIXED, "tqdm", members={name: dict_of(value).get(name) for name in ("n", "total", "iterable")})
    if package in {"pandas", "PIL"} and bulk.has_rows(value):
        return View(Kind.TABLE, name_of(kind))
    if package == "pyarrow" or kind.__module__ == "datasets.table":
        return View(Kind.FIXED, [*name_of(kind), *_outline_of_table(value)])

    if isinstance(value, (ctypes._SimpleCData, ctypes.Array)):  # noqa: SLF001 - it has no public name
        return View(Kind.BUFFER, ctypes.sizeof(value), data=_bytes_at(ctypes.addressof(value), ctypes.sizeof(value)))
    if isinstance(value, (ctypes.CDLL, ctypes._CFuncPtr)):  # type: ignore[attr-defined]  # noqa: SLF001 - likewise
        return View(Kind.FIXED, "native code")
    if kind in {bytearray, array.array} and len(value):
        data = torch.frombuffer(value, dtype=torch.uint8)
        return View(Kind.BUFFER, data.numel(), data=data)
    return None


def _outline_of_table(value: Any) -> list[Any]:
    """Return the length of an Arrow table, and a digest of a few rows.

    Arrow's tables cannot change, and may be larger than the memory. A few rows tell one from another.
    """
    if not hasattr(value, "num_rows"):
        return []
    last = max(0, value.num_rows - _LOOKED_AT_ROWS)
    rows = [value.slice(start, _LOOKED_AT_ROWS).to_pydict() for start in (0, last // 2, last)]
    return [value.num_rows, bulk.digest(repr(rows))]


def _of_array(value: Any) -> View:
    if value.dtype.hasobject:
        return View(Kind.TABLE, name_of(type(value)))

    shape = [value.dtype.str, list(value.shape), list(value.strides)]
    address = value.__array_interface__["data"][0]
    base = value.base
    numpy = sys.modules["numpy"]
    # Mode "c" is copy-on-write, where changes stay in memory and must be saved.
    if type(base).__name__ == "mmap" and getattr(value, "mode", "") != "c":  # its content is a file's
        shape.append(str(getattr(value, "filename", "")).rpartition("/")[2])
        if value.flags.writeable and len(base) <= _COMPARED_MAP_BYTES:
            shape.append(zlib.crc32(base))
        return View(Kind.FIXED, shape)

    if isinstance(base, torch.Tensor):
        return View(Kind.ARRAY_VIEW, [*shape, address - base.data_ptr()], items=[base])
    if isinstance(base, numpy.ndarray):
        return View(Kind.ARRAY_VIEW, [*shape, address - base.__array_interface__["data"][0]], items=[base])
    is_dense = value.flags.owndata or value.flags.c_contiguous or value.flags.f_contiguous
    if type(value) is not numpy.ndarray or not is_dense:
        raise UnseenError(f"a {type(value).__name__} whose memory belongs to something else")
    return View(Kind.ARRAY, shape, data=_bytes_at(address, value.nbytes))


def _bytes_at(address: int, size: int) -> torch.Tensor:
    if not size:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.uint8)
