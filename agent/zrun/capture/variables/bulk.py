"""Tells by digests whether training has changed a large variable of the script, such as a data set in memory.

If it has not, a save stores only the digest, and a resume checks that the script's set-up has produced the same value.
A sample could miss a change, so each save digests the whole value. That time counts towards the cost of the snapshot.
"""

import marshal
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final
from zlib import crc32

import torch

from zrun.capture.variables import atoms, parts
from zrun.restart.models.checksums import checksums
from zrun.state.data.object_access import attributes_of, is_pure_python
from zrun.state.data.walker import CONTAINERS
from zrun.watch.objects import digests

LARGE_BYTES: Final = 1 << 20
_LEAST_ITEMS: Final = 64
_LARGE_WEIGHT: Final = 20_000
"""A container is large if it has at least `_LEAST_ITEMS` items, and takes longer to walk than this many numbers."""
_OBJECT_WEIGHT: Final = 10
"""Visiting one object takes about as long as visiting this many numbers."""
_SAMPLED: Final = 128
"""About how many items of a container are in its sample."""
_CHUNK: Final = 512
"""How many items of a container are serialized at a time."""
_MAX_DEPTH: Final = 16
_BYTES_PER_S: Final = 2e9
"""The assumed speed of digesting a tensor or a string."""
_CHEAP_S: Final = 0.02
"""The total time that digests of whole values may add to the first step."""
_MARSHAL_VERSION: Final = 2
"""The newest format of marshal whose bytes do not depend on reference counts. Nothing is ever loaded from them."""


class NotDataError(Exception):
    """A large container holds something that has more state than a digest shows, such as a model."""


@dataclass(slots=True)
class Digests:
    """Tells, by their paths, which large values training has changed. A value that has changed once stays so.

    `begin` sees each value after the first step, and `if_unchanged` at each save. A sample is compared first, and then
    the whole. To keep the first step short, `begin` digests whole values only for `_CHEAP_S` in all. The others get
    their first whole digest at the first save.
    """

    changed: set[str] = field(default_factory=set)
    cost_s: float = 0.0
    """The estimated time to read all values that `begin` has seen."""
    _sample_digests: dict[str, int] = field(default_factory=dict)
    _whole_digests: dict[str, str] = field(default_factory=dict)

    def begin(self, path: str, value: Any) -> None:
        """Note a value as it is in the first step."""
        self._sample_digests[path] = _digest_sample(value)
        if isinstance(value, torch.Tensor):
            cost_s = value.nbytes / _BYTES_PER_S
        elif isinstance(value, (str, bytes)):
            cost_s = len(value) / _BYTES_PER_S
        else:
            # Time one chunk, and scale that to all. Take the faster of two runs, as one may meet a garbage collection.
            cost_s = min(_time_first_items(value), _time_first_items(value)) * max(1, len(value) / _CHUNK)
        self.cost_s += cost_s
        if self.cost_s < _CHEAP_S:
            self._whole_digests[path] = digest(value)

    def if_unchanged(self, path: str, value: Any) -> str | None:
        """Return the digest of an unchanged value. Otherwise add its path to `changed`, and return None."""
        if path not in self.changed and self._sample_digests.get(path) == _digest_sample(value):
            whole = digest(value)
            if self._whole_digests.setdefault(path, whole) == whole:
                return whole
        self.changed.add(path)
        return None


def is_large(container: Any) -> bool:
    return len(container) >= _LEAST_ITEMS and weight_of(container) > _LARGE_WEIGHT


def weight_of(value: Any, depth: int = 3) -> float:
    """Estimate the time to walk a value, in units of the time for one number.

    256 characters count as one more unit, and so does each KiB of a tensor that is no parameter. A container is judged
    by its first three items: a list of 1,000 pairs of numbers weighs 10 + 1,000 * (10 + 2).
    """
    kind = type(value)
    if kind in digests.SCALARS:
        return 1 + len(value) / 256 if kind in {str, bytes} else 1
    if digests.is_dense(value) or digests.is_array(value):
        return _OBJECT_WEIGHT + (0 if kind is torch.nn.Parameter else value.nbytes / 1024)
    if not issubclass(kind, CONTAINERS) or not depth or not len(value):
        return _OBJECT_WEIGHT
    items = list(islice(dict.values(value) if issubclass(kind, dict) else value, 3))
    return _OBJECT_WEIGHT + len(value) * sum(weight_of(item, depth - 1) for item in items) / len(items)


def digest(value: Any) -> str:
    """Return a digest of all of a container, a string or a flat tensor. It is equal in every process."""
    if isinstance(value, torch.Tensor):
        return checksums([value])[0]
    total = 0
    for chunk in _chunks(value):
        total = crc32(_to_bytes(chunk), total)
    return f"{len(value)}:{total}"


def _chunks(value: Any) -> Iterator[Any]:
    if isinstance(value, (str, bytes)):
        yield from (value[start : start + LARGE_BYTES] for start in range(0, len(value), LARGE_BYTES))
    elif isinstance(value, (set, frozenset)):
        yield [sum(crc32(_to_bytes([item])) for item in value)]  # their order differs between processes
    else:
        items = iter(dict.items(value) if isinstance(value, dict) else value)
        while chunk := list(islice(items, _CHUNK)):
            yield chunk


def _time_first_items(value: Any) -> float:
    """Return the CPU seconds that a save would spend on the first chunk. The results of the work are discarded."""
    began = time.thread_time()
    chunk = list(islice(dict.items(value) if isinstance(value, dict) else value, _CHUNK))
    crc32(_to_bytes(chunk))
    # Besides digesting a large value, a save searches it for objects that are saved separately.
    parts.find(chunk, {})
    return time.thread_time() - began


def _digest_sample(value: Any) -> int:
    if isinstance(value, torch.Tensor):
        return digests.checksum(digests.sample_of(value)) + value.numel()
    if isinstance(value, (list, tuple, str, bytes)):
        # `| 1` makes the stride odd, and so never 0.
        sample = value[:: len(value) // _SAMPLED | 1]
    else:
        sample = list(islice(dict.items(value) if isinstance(value, dict) else value, _SAMPLED))
    return crc32(_to_bytes(sample)) + len(value)


def _to_bytes(chunk: Any) -> bytes:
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
