"""Limits the number and the size of the files that are examined."""

import os
from typing import Final

MAX_SETTINGS_BYTES: Final = 1 << 20
"""A larger file is data."""
MAX_KEPT_BYTES: Final = 1 << 18
"""Larger settings are compared by their bytes."""
MOST_SAMPLED_FILES: Final = 128
"""Of the large or binary files that no argument names, in one attempt."""
_MOST_OF_ONE_SUFFIX: Final = 64
"""A script that writes more is writing a series."""
_MOST_SUFFIXES: Final = 32


class FirstFiles:
    """Holds the first few files of each suffix, so that a series does not crowd out the files that follow it."""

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
