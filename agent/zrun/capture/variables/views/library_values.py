"""Describes values of NumPy, pandas, Arrow, PIL, tqdm and ctypes, so that the script's variables can be saved.

In `View(kind, shape, ...)`, the *shape* is more than an array's dimensions. It is any JSON that must be equal in the
saved and the live value, such as a class name or a checksum. The kind says what a resume does with the value:

    ARRAY, BUFFER   restores its bytes, which are in `data`
    ARRAY_VIEW      treats it as a view into the array or tensor in `items`
    TABLE           only compares its content with the saved digest
    FIXED           expects the script to create it again, and restores only the attributes in `members`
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
from zrun.state.data.object_access import dict_of

_LOOKED_AT_ROWS: Final = 4
_COMPARED_MAP_BYTES: Final = 64 << 20
"""The largest memory-mapped file that gets a checksum.

A larger one is probably a dataset, even if it is writable. A change of its content goes unnoticed.
"""


def view_library_value(value: Any) -> View | None:
    """View a value of a library that needs special treatment. Return None for any other value."""
    value_type = type(value)
    package = str(value_type.__module__).partition(".")[0]
    if package == "numpy" and issubclass(value_type, sys.modules["numpy"].ndarray):
        return _of_array(value)
    if package == "tqdm":
        return View(Kind.FIXED, "tqdm", members={name: dict_of(value).get(name) for name in ("n", "total", "iterable")})
    if package in {"pandas", "PIL"} and bulk.has_rows(value):
        return View(Kind.TABLE, name_of(value_type))
    if package == "pyarrow" or value_type.__module__ == "datasets.table":
        return View(Kind.FIXED, [*name_of(value_type), *_outline_of_table(value)])

    if isinstance(value, (ctypes._SimpleCData, ctypes.Array)):  # noqa: SLF001 - it has no public name
        return View(Kind.BUFFER, ctypes.sizeof(value), data=_bytes_at(ctypes.addressof(value), ctypes.sizeof(value)))
    if isinstance(value, (ctypes.CDLL, ctypes._CFuncPtr)):  # type: ignore[attr-defined]  # noqa: SLF001 - likewise
        return View(Kind.FIXED, "native code")
    if value_type in {bytearray, array.array} and len(value):
        data = torch.frombuffer(value, dtype=torch.uint8)
        return View(Kind.BUFFER, data.numel(), data=data)
    return None


def _outline_of_table(value: Any) -> list[Any]:
    """Return the length of an Arrow table, and a digest of a few rows.

    Arrow's tables cannot change, and may be larger than the memory. A few rows tell one from another.
    """
    if not hasattr(value, "num_rows"):
        return []  # another object of Arrow's, such as a schema, is compared only by its class
    last = max(0, value.num_rows - _LOOKED_AT_ROWS)
    rows = [value.slice(start, _LOOKED_AT_ROWS).to_pydict() for start in (0, last // 2, last)]
    return [value.num_rows, bulk.digest(repr(rows))]


def _of_array(value: Any) -> View:
    # The bytes of an array of Python objects are pointers, which would mean nothing in another process.
    if value.dtype.hasobject:
        return View(Kind.TABLE, name_of(type(value)))

    shape = [value.dtype.str, list(value.shape), list(value.strides)]
    address = value.__array_interface__["data"][0]
    base = value.base
    numpy = sys.modules["numpy"]

    # The content of a memory map is in its file, and is not saved. The file's name identifies it, and a checksum
    # reveals a change. Mode "c" is excluded: it is copy-on-write, so its changes never reach the file.
    if type(base).__name__ == "mmap" and getattr(value, "mode", "") != "c":
        shape.append(str(getattr(value, "filename", "")).rpartition("/")[2])
        if value.flags.writeable and len(base) <= _COMPARED_MAP_BYTES:
            shape.append(zlib.crc32(base))
        return View(Kind.FIXED, shape)

    # A view, such as `tensor.numpy()` or `array[2:]`, is described by its offset in bytes from the start of its base.
    if isinstance(base, torch.Tensor):
        return View(Kind.ARRAY_VIEW, [*shape, address - base.data_ptr()], items=[base])
    if isinstance(base, numpy.ndarray):
        return View(Kind.ARRAY_VIEW, [*shape, address - base.__array_interface__["data"][0]], items=[base])

    # Any other array is saved as one block of bytes. UnseenError says that zrun cannot capture the value.
    is_dense = value.flags.owndata or value.flags.c_contiguous or value.flags.f_contiguous
    if type(value) is not numpy.ndarray or not is_dense:
        raise UnseenError(f"a {type(value).__name__} whose memory belongs to something else")
    return View(Kind.ARRAY, shape, data=_bytes_at(address, value.nbytes))


def _bytes_at(address: int, size: int) -> torch.Tensor:
    if not size:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.uint8)
