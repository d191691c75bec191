"""Recognizes a large variable of the script, such as a data set in memory, and computes a digest of it.

If training does not change such a value, a save stores only its digest. A resume then checks that the script's set-up
has produced the same value. So a digest must not depend on the process: on addresses, or on the order of a set.
"""

import marshal
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final
from zlib import crc32

import torch

from zrun.capture.variables import atoms
from zrun.restart.models.checksums import checksums
from zrun.state.data.object_access import attributes_of, is_pure_python
from zrun.state.data.walker import CONTAINERS
from zrun.watch.objects import digests

LARGE_BYTES: Final = 1 << 20
_LEAST_ITEMS: Final = 64
_LARGE_WALK_COST: Final = 20_000
"""A container is large if it has at least `_LEAST_ITEMS` items, and takes longer to walk than this many numbers."""
_OBJECT_WALK_COST: Final = 10
"""Visiting one object takes about as long as visiting this many numbers."""
CHUNK_ITEMS: Final = 512
"""How many items of a container are serialized at a time."""
_MAX_DEPTH: Final = 16
_MARSHAL_VERSION: Final = 2
"""The newest format of marshal whose bytes do not depend on reference counts. Nothing is ever loaded from them."""


class NotDataError(Exception):
    """A large container holds something that has more state than a digest shows, such as a model."""


def is_large(container: Any) -> bool:
    return len(container) >= _LEAST_ITEMS and estimate_walk_cost(container) > _LARGE_WALK_COST


def estimate_walk_cost(value: Any, depth: int = 3) -> float:
    """Estimate the time to walk a value, in units of the time for one number.

    256 characters count as one more unit, and so does each KiB of a tensor that is no parameter. A container is judged
    by its first three items: a list of 1,000 pairs of numbers costs 10 + 1,000 * (10 + 2).
    """
    kind = type(value)
    if kind in digests.SCALARS:
        return 1 + len(value) / 256 if kind in {str, bytes} else 1
    if digests.is_dense(value) or digests.is_array(value):
        return _OBJECT_WALK_COST + (0 if kind is torch.nn.Parameter else value.nbytes / 1024)
    if not issubclass(kind, CONTAINERS) or not depth or not len(value):
        return _OBJECT_WALK_COST
    items = list(islice(dict.values(value) if issubclass(kind, dict) else value, 3))
    return _OBJECT_WALK_COST + len(value) * sum(estimate_walk_cost(item, depth - 1) for item in items) / len(items)


def digest(value: Any) -> str:
    """Return a digest of all of a container, a string or a flat tensor. It is equal in every process."""
    if isinstance(value, torch.Tensor):
        return checksums([value])[0]
    total = 0
    for chunk in _chunks(value):
        total = crc32(to_bytes(chunk), total)
    return f"{len(value)}:{total}"


def _chunks(value: Any) -> Iterator[Any]:
    if isinstance(value, (str, bytes)):
        yield from (value[start : start + LARGE_BYTES] for start in range(0, len(value), LARGE_BYTES))
    elif isinstance(value, (set, frozenset)):
        # The order of a set differs between processes, but a sum does not depend on it.
        yield [sum(crc32(to_bytes([item])) for item in value)]
    else:
        items = iter(dict.items(value) if isinstance(value, dict) else value)
        while chunk := list(islice(items, CHUNK_ITEMS)):
            yield chunk


def to_bytes(chunk: Any) -> bytes:
    """Serialize a chunk. If marshal rejects one of its objects, convert them all to plain data first."""
    try:
        return marshal.dumps(chunk, _MARSHAL_VERSION)
    except ValueError:
        return marshal.dumps([as_data(item) for item in chunk], _MARSHAL_VERSION)


def as_data(value: Any, depth: int = _MAX_DEPTH) -> Any:
    """Return scalars and lists that differ if the value does. Raises NotDataError."""
    kind = type(value)
    if kind in digests.SCALARS:
        return value
    # Nesting this deep suggests a cycle. A model has state that a digest would miss, such as its gradients.
    if not depth or issubclass(kind, (torch.nn.Module, torch.nn.Parameter)):
        raise NotDataError

    if issubclass(kind, dict):
        return [[as_data(key, depth - 1), as_data(item, depth - 1)] for key, item in dict.items(value)]
    if issubclass(kind, (set, frozenset)):
        return digest(value)
    if issubclass(kind, CONTAINERS):
        return [as_data(item, depth - 1) for item in value]

    if digests.is_dense(value):
        return [str(value.dtype), list(value.shape), digests.checksum(value)]
    # An atom is any other immutable value that has a JSON form, such as a range.
    if (atom := atoms.encode(value)) is not atoms.MISSING:
        return atom
    if has_rows(value):
        return digest(rows_of(value))
    # An instance of a Python class has all its state in its __dict__ or its slots.
    if is_pure_python(kind) and (kind.__dictoffset__ or hasattr(kind, "__slots__")):
        return [kind.__qualname__, as_data(attributes_of(value), depth - 1)]
    raise NotDataError


def has_rows(value: Any) -> bool:
    """Whether it is a library's table, array or image, which can be compared but not saved."""
    package = str(type(value).__module__).partition(".")[0]
    is_image = package == "PIL" and hasattr(value, "tobytes")
    return is_image or f"{package}.{type(value).__name__}" in {"numpy.ndarray", "pandas.DataFrame", "pandas.Series"}


def rows_of(value: Any) -> list[Any]:
    """Return the content of a value that `has_rows`."""
    name = type(value).__name__
    if name == "ndarray":
        return [value.dtype.str, value.shape, *(value.ravel().tolist() if value.dtype.hasobject else [value.tobytes()])]
    if name in {"DataFrame", "Series"}:
        columns = value.items() if name == "DataFrame" else [(value.name, value)]
        return [value.index.tolist(), *([key, column.tolist()] for key, column in columns)]
    # What remains is a PIL image. If its pixels are not loaded yet, its file name stands for them.
    is_unread = bool(getattr(value, "filename", None) and getattr(value, "tile", None))
    return [value.mode, value.size, str(value.filename) if is_unread else value.tobytes()]
