"""Knows the job's data, and finds out which of it *rolls*: the job reads new or changed files of it as it runs.

A data set is represented by a sample of its files. A large or binary file is a data set by itself.
"""

import os
import time
from collections.abc import Collection
from contextlib import suppress
from typing import Final

_PAUSE_FACTOR: Final = 100
"""After a `stat`, files outside the samples get none for this many times its duration, since storage may be slow."""
_LONGEST_PAUSE_S: Final = 1.0


class DataSets:
    def __init__(self) -> None:
        self._samples: dict[tuple[str, str], set[str]] = {}
        """By the beginning and the end of the paths that belong to the data set."""
        self._beginnings: tuple[str, ...] = ()
        self._sampled: set[str] = set()
        self._of_many: set[tuple[str, str]] = set()
        """The keys of the data sets that have more than one file."""
        self._next_look_at = 0.0

    def add(self, files: Collection[str]) -> None:
        self._sampled.update(files)
        beginning = os.path.commonpath(list(files)) + ("/" if len(files) > 1 else "")
        for suffix in {os.path.splitext(file)[1] for file in files}:  # noqa: PTH122
            self._samples.setdefault((beginning, suffix), set()).update(files)
            if len(files) > 1:
                self._of_many.add((beginning, suffix))
        self._beginnings = tuple({beginning for beginning, _ in self._samples})

    def is_beyond_sample(self, file: str) -> bool:
        """Whether the file belongs to a data set that other files represent."""
        return file not in self._sampled and bool(_match(file, self._of_many))

    def take_rolling(self, file: str, since: float) -> list[str]:
        """Call when the job reads the file. Return, once, the samples of the data sets that this shows to roll."""
        began = time.monotonic()
        if (began < self._next_look_at and file not in self._sampled) or not file.startswith(self._beginnings):
            return []
        if not (keys := _match(file, self._samples)):
            return []
        is_newer = False
        with suppress(OSError):
            is_newer = os.stat(file).st_ctime > since  # noqa: PTH116 - a copy may have an old time of modification
        now = time.monotonic()
        self._next_look_at = now + min((now - began) * _PAUSE_FACTOR, _LONGEST_PAUSE_S)
        return sorted({sample for key in keys for sample in self._samples.pop(key, ())}) if is_newer else []


def _match(file: str, keys: Collection[tuple[str, str]]) -> list[tuple[str, str]]:
    return [key for key in [*keys] if file.startswith(key[0]) and file.endswith(key[1])]
