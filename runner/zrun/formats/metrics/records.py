"""The stored form of reported values: JSON lines, in a rank's spool and in `metrics/NODE.jsonl`.

A line is one report. It is strict JSON, so a non-finite number is the string `nan`, `inf` or `-inf`. An agent that dies
after an append may leave a torn line, and its successor may append the same lines again. Readers drop both.
"""

import heapq
import json
import math
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.strings.text import escape_surrogates, limit_integers, shorten_strings
from zrun.formats import line_blocks

Value = float | int | bool | str | None
LONGEST_TEXT: Final = 4000
_NON_FINITE: Final = ("nan", "inf", "-inf")
_STEP: Final = re.compile(rb'"step":(\d{1,19}),')
"""A line's first match is the record's own step, which precedes its values."""
_encode: Final = json.JSONEncoder(separators=(",", ":")).encode
_decode: Final = json.JSONDecoder().decode


@dataclass(frozen=True, slots=True)
class Record:
    """One report. `at` is Unix time, and `n` counts the reports of the rank's process from 1."""

    at: float
    attempt: int
    rank: int
    step: int
    n: int
    values: dict[str, Value]
    """The reported values by name, such as {"loss": 0.25}."""

    def to_line(self) -> bytes:
        fields = {"at": self.at, "attempt": self.attempt, "rank": self.rank, "step": self.step, "n": self.n}
        return _encode({**fields, "values": self.values}).encode() + b"\n"

    @classmethod
    def parse(cls, line: bytes) -> "Record | None":
        """Return None for a damaged line. Unknown keys are ignored."""
        try:
            fields = _decode(line.decode())
            return cls(
                at=float(fields["at"]),
                attempt=int(fields["attempt"]),
                rank=int(fields["rank"]),
                step=int(fields["step"]),
                n=int(fields["n"]),
                values=dict(fields["values"]),
            )
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
            return None


def to_value(value: Any) -> Value:
    """Convert anything to what a record can hold."""
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else str(float(value))
    if value is None or isinstance(value, int):
        # An integer beyond 64 bits, such as a count of FLOPs, becomes a float.
        number: Value = limit_integers(value)
        return number
    text: str = escape_surrogates(shorten_strings(str(value), LONGEST_TEXT))
    return text


def to_number(value: object) -> float | None:
    """The number that a stored value stands for, which may not be finite, or None for text."""
    if isinstance(value, int | float) or (isinstance(value, str) and value in _NON_FINITE):
        return float(value)
    return None


def list_files(folder: RunFolder) -> list[Path]:
    return sorted(reads.glob(folder.metrics, "*.jsonl"))


def read_records(files: Iterable[Path], steps: range | None = None) -> Iterator[Record]:
    """Yield the records of several nodes, merged by attempt and then by time. Raises OSError.

    With `steps`, the lines of other steps are skipped without being parsed.
    """
    return heapq.merge(*(_read_file(path, steps) for path in files), key=attrgetter("attempt", "at"))


def _read_file(path: Path, steps: range | None) -> Iterator[Record]:
    """Yield a node's records without the damaged and the repeated ones."""
    newest: dict[tuple[int, int], Record] = {}
    for record in filter(None, map(Record.parse, _read_lines(path, steps))):
        before = newest.get((record.attempt, record.rank))
        # A repeated line has neither a higher count nor a later time. The count alone would not tell, because it
        # starts again if a rank re-executes itself.
        if before is None or record.n > before.n or record.at > before.at:
            newest[record.attempt, record.rank] = record
            yield record


def _read_blocks(path: Path) -> Iterator[bytes]:
    """Yield a file in blocks. It is reopened for each, since a job may have more nodes than can be open at once."""
    offset = 0
    while True:
        with line_blocks.opened(path) as handle:
            block = line_blocks.read_after(handle, offset, 1 << 16)
        if not block:
            return
        offset += len(block)
        yield block


def _read_lines(path: Path, steps: range | None) -> Iterator[bytes]:
    if steps is None:
        return chain.from_iterable(map(line_blocks.split, _read_blocks(path)))
    # Most blocks have no step in the same thousands, and one search shows that.
    thousands = range(steps.start // 1000, (steps.stop - 1) // 1000 + 1)
    numbers = "|".join(rf"{thousand}\d{{3}}" if thousand else r"\d{1,3}" for thousand in thousands)
    nearby_step = re.compile(f'"step":(?:{numbers}),'.encode())
    lines = chain.from_iterable(map(line_blocks.split, filter(nearby_step.search, _read_blocks(path))))
    return (line for line in lines if (step := _STEP.search(line)) and int(step[1]) in steps)
