"""Knows the job's data, and finds out which of it *rolls*: the job reads new or changed files of it as it runs.

A data set is represented by a sample of its files. A large or binary file is a data set by itself.
"""

import os
from collections.abc import Collection
from contextlib import suppress


class DataSets:
    def __init__(self) -> None:
        self._samples: dict[tuple[str, str], set[str]] = {}
        """By the beginning and the end of the paths that belong to the data set."""
        self._beginnings: tuple[str, ...] = ()

    def add(self, files: Collection[str]) -> None:
        beginning = os.path.commonpath(list(files)) + ("/" if len(files) > 1 else "")
        for suffix in {os.path.splitext(file)[1] for file in files}:  # noqa: PTH122
            self._samples.setdefault((beginning, suffix), set()).update(files)
        self._beginnings = tuple({beginning for beginning, _ in self._samples})

    def take_rolling(self, file: str, since: float) -> list[str]:
        """Call when the job reads the file. Return, once, the samples of the data sets that this shows to roll."""
        if not file.startswith(self._beginnings):
            return []
        keys = [key for key in [*self._samples] if file.startswith(key[0]) and file.endswith(key[1])]
        with suppress(OSError):
            if keys and os.stat(file).st_ctime > since:  # noqa: PTH116 - a copy may have an old time of modification
                return sorted({sample for key in keys for sample in self._samples.pop(key, ())})
        return []
