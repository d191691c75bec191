"""Limits how many files are examined as settings, and how large they may be."""

import os
from typing import Final

MAX_SETTINGS_BYTES: Final = 1 << 20
_MOST_OF_ONE_SUFFIX: Final = 64
"""A script that opens more is loading its data, or writing a series."""
_MOST_SUFFIXES: Final = 32


class FirstFiles:
    """Holds the first few files of each suffix, so that a data set does not crowd out the settings read after it."""

    def __init__(self) -> None:
        self._by_suffix: dict[str, set[str]] = {}

    def admit(self, file: str) -> bool:
        """Add the file if it is new and there is room for it. Return whether it was added."""
        suffix = os.path.splitext(file)[1]  # noqa: PTH122 - called for each file that the script opens
        if suffix not in self._by_suffix and len(self._by_suffix) >= _MOST_SUFFIXES:
            return False
        files = self._by_suffix.setdefault(suffix, set())
        if file in files or len(files) >= _MOST_OF_ONE_SUFFIX:
            return False
        files.add(file)
        return True
