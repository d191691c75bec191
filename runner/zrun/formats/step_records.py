"""The record of what a rank has measured in a step, its file, and the one comparison of two such records.

A step that a resume repeats should give the same values as before. The checks after a resume test that, and so does
`zrun drill`, which runs a job with and without injected faults. A file has JSON lines such as

    {"step": 7, "parts": {"losses": {"loss": 0.25}, "generators": {"torch": 1842}}}

A step may have several lines, because a value is written as soon as it is known. Readers ignore unknown keys and parts.
"""

import json
import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from zrun.core.compat import StrEnum
from zrun.core.host.private_files import KeptFile, make_folder, open_append
from zrun.formats.batches.records import may_be_same_samples

_SMALL_LOSS: Final = 0.01
"""Smaller losses get the tolerance of this one, because they often carry the rounding errors of larger terms."""


class Part(StrEnum):
    """The parts of a step, with causes before their effects."""

    SAMPLES = "samples"
    INPUTS = "inputs"
    """The digests of a plain loop's batches, in the step after a save. Only 0.10.0 and earlier have written it."""
    GENERATORS = "generators"
    """The states of the random generators."""
    RATES = "rates"
    """The learning rates."""
    SCALER = "scaler"
    """The gradient scaler of mixed precision."""
    LOSSES = "losses"
    WEIGHTS = "weights"
    MOMENTS = "moments"
    """The optimizer's state."""


Value = float | int | str | list[str]
"""A float is a computed number, which may be rounded differently. A list has the indices of samples."""
Tolerances = Mapping[Part, float]
"""The relative tolerance for each part's floats. The floats of any other part are not compared."""


@dataclass(slots=True)
class StepRecord:
    """One rank's values of one step, by part and name."""

    step: int
    parts: dict[Part, dict[str, Value]] = field(default_factory=dict)

    def add(self, parts: Mapping[Any, Mapping[str, Value]]) -> None:
        """Add the parts of a line or of another record. A name keeps its first value."""
        for part in Part:
            if values := parts.get(part):
                known = self.parts.setdefault(part, {})
                known.update({name: value for name, value in values.items() if name not in known})

    def to_line(self) -> dict[str, Any]:
        return {"step": self.step, "parts": self.parts}


class ChangedValue(NamedTuple):
    part: Part
    name: str
    before: Value
    now: Value


@dataclass(slots=True)
class StepComparison:
    """The result of `compare`. It does not mention a part of which nothing could be compared."""

    step: int
    changes: list[ChangedValue] = field(default_factory=list)
    """The values that differ, in the order of Part."""
    compared_parts: set[Part] = field(default_factory=set)
    """The parts in which at least one value clearly agrees or clearly differs."""
    identical_parts: set[Part] = field(default_factory=set)
    """The parts that agree without any tolerance. A float of 0 does not count, since many steps may have it."""

    @property
    def causes(self) -> list[Part]:
        """The parts that differ, without a loss that other samples or random numbers explain."""
        parts = list(dict.fromkeys(change.part for change in self.changes))
        is_explained = Part.SAMPLES in parts or Part.GENERATORS in parts
        return [part for part in parts if not (is_explained and part is Part.LOSSES)]


def compare(before: StepRecord, now: StepRecord, tolerances: Tolerances) -> StepComparison:
    """Compare the values that both records have."""
    comparison = StepComparison(now.step)
    for part in Part:
        old = before.parts.get(part, {})
        new = now.parts.get(part, {})
        # Every value that both records have is a candidate for a change. Those that really differ are selected below.
        pairs = [ChangedValue(part, name, old[name], new[name]) for name in new if name in old]

        floor = _SMALL_LOSS if part is Part.LOSSES else 0.0
        # Each answer is True (agrees), False (differs) or None (cannot tell).
        answers = [_agrees(pair.before, pair.now, tolerances.get(part), floor) for pair in pairs]
        comparison.changes += [pair for pair, agrees in zip(pairs, answers, strict=True) if agrees is False]
        if any(agrees is not None for agrees in answers):
            comparison.compared_parts.add(part)

        floats = [pair for pair in pairs if isinstance(pair.now, float)]
        floats_are_equal = all(pair.before == pair.now and pair.now != 0 for pair in floats)
        if pairs and all(answers) and floats_are_equal:
            comparison.identical_parts.add(part)
    return comparison


def _agrees(before: Value, now: Value, tolerance: float | None, floor: float) -> bool | None:
    """Return whether two values agree, or None if they cannot tell.

    The tolerance is relative, but a number below `floor` may differ by as much as `floor` itself could.

    For lists of samples, with [3, 4] before:

        [1, 2, 3, 4]    True: the resumed script has read and skipped 1 and 2
        [3, 4, 5, 6]    None: 5 and 6 may have been trained on, or only prefetched
        [7, 8]          False
    """
    if isinstance(before, list) and isinstance(now, list):
        if not (before and now):
            return None
        # Batches that the script has read and skipped come first, so the shorter list must be the longer one's end.
        if now[-len(before) :] == before[-len(now) :]:
            return True
        return None if may_be_same_samples(before, now) else False
    if isinstance(before, float) and isinstance(now, float):
        if tolerance is None or not math.isfinite(before):  # a NaN or an infinity may have been the fault itself
            return None
        return math.isclose(before, now, rel_tol=tolerance, abs_tol=tolerance * floor)
    return before == now


class StepWriter:
    """Appends to a file with one write(2) per line, so that the steps of a killed rank are on record.

    A file that has reached `limit` bytes becomes NAME.old, in the place of the previous one. Writing raises OSError.
    """

    def __init__(self, path: Path, limit: float = math.inf) -> None:
        self._path = path
        self._limit = limit
        self._size = 0
        self._file = KeptFile()
        """A KeptFile notices if the script has closed its descriptor. `write` then opens the file again."""

    def write(self, line: Mapping[str, Any]) -> None:
        if self._size >= self._limit:
            self.close()
            self._size = 0
            self._path.replace(f"{self._path}.old")
        if not self._file.is_open():
            make_folder(self._path.parent)
            self._file = KeptFile(open_append(self._path))
        self._size += os.write(self._file.descriptor, f"{json.dumps(line)}\n".encode())

    def close(self) -> None:
        self._file.close()
