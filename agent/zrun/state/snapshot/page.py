"""The page: a record of a rank's small state at the end of each step, in memory that survives a kill.

A record proves that the rank finished that step. Two records alternate, each with the small tensors and a JSON value.
Writing one takes no system call, and a partly written record is ignored.
"""

import hashlib
import json
import os
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import torch

from zrun.formats.checkpoint.digest import digest
from zrun.restart.models.byte_view import aligned
from zrun.state.snapshot.slot import map_file, spans_of
from zrun.watch.objects.devices import HostBuffer

_HEAD: Final = struct.Struct("<8sQ")
"""Magic, and the size of the JSON header."""
_MAGIC: Final = b"ZRUNPAG2"
_RECORD: Final = struct.Struct("<QQQ")
"""1 if complete, the step, and the size of the JSON value."""
_TENSORS_AT: Final = aligned(_RECORD.size)


@dataclass(frozen=True, slots=True)
class PageRecord:
    """One finished step. `spans`: [start, end, digest] of each small tensor in the file."""

    value: Any
    spans: list[list[Any]]


@dataclass(slots=True)
class Page:
    """`about` as given to the writer, and the records by step. `file` is the page's name in a manifest."""

    about: dict[str, Any]
    records: dict[int, PageRecord] = field(default_factory=dict)
    file: str = ""
    checksum: str = ""
    """The SHA-256 of the file."""


class PageWriter:
    """Replaces the page at `path` by one for tensors like these and `room` bytes of JSON. Raises OSError."""

    def __init__(self, path: str, about: dict[str, Any], tensors: Sequence[torch.Tensor], room: int) -> None:
        self.room = room
        spans, size = spans_of(tensors)
        self._value_at = _TENSORS_AT + size
        stride = self._value_at + aligned(room)
        text = json.dumps({**about, "spans": spans, "value_at": self._value_at, "stride": stride}).encode()
        begin = aligned(_HEAD.size + len(text))
        os.truncate(path, 0)
        self._map = map_file(path, begin + 2 * stride)
        buffer = HostBuffer(torch.frombuffer(self._map, dtype=torch.uint8), ())
        self._records = [
            (at, [buffer.view(at + _TENSORS_AT + span[0], like) for span, like in zip(spans, tensors, strict=True)])
            for at in (begin, begin + stride)
        ]
        self._map[_HEAD.size : _HEAD.size + len(text)] = text
        _HEAD.pack_into(self._map, 0, _MAGIC, len(text))

    @property
    def newest(self) -> list[torch.Tensor]:
        """The tensors of the newest record."""
        return self._records[1][1]

    def write(self, step: int, tensors: Sequence[torch.Tensor], value: bytes) -> None:
        """Record a finished step. The tensors must be detached, and the JSON `value` must fit `room`."""
        if len(value) > self.room:
            raise ValueError(f"{len(value)} bytes do not fit a record of {self.room}")
        at, copies = self._records[0]
        _RECORD.pack_into(self._map, at, 0, step, len(value))
        if copies:
            torch._foreach_copy_(copies, list(tensors))
        self._map[at + self._value_at : at + self._value_at + len(value)] = value
        self._map[at] = 1
        self._records.reverse()


def read(path: str) -> Page | None:
    """None if no rank has written a page there."""
    try:
        return parse(Path(path).read_bytes())
    except OSError:
        return None


def parse(data: bytes) -> Page | None:
    """None if the bytes are not a page."""
    try:
        magic, count = _HEAD.unpack_from(data)
        if magic != _MAGIC:
            return None
        about = json.loads(data[_HEAD.size : _HEAD.size + count])
        page, begin = Page(about, checksum=hashlib.sha256(data).hexdigest()), aligned(_HEAD.size + count)
        for at in (begin, begin + about["stride"]):
            complete, step, size = _RECORD.unpack_from(data, at)
            if complete:
                spans = [(at + _TENSORS_AT + start, at + _TENSORS_AT + end) for start, end in about["spans"]]
                page.records[step] = PageRecord(
                    json.loads(data[at + about["value_at"] : at + about["value_at"] + size]),
                    [[start, end, digest(memoryview(data)[start:end])] for start, end in spans],
                )
    except (ValueError, KeyError, TypeError, struct.error):
        return None
    return page
