"""Follows the settings files that a process writes back, until each write is complete.

Python reports a write only before it opens the file. It is complete once the file has changed and is closed again.
"""

import os
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.restart.inputs.limits import MAX_SETTINGS_BYTES

MOST_WRITES: Final = 20
"""A file that is written more often holds the job's progress, and following it would slow the steps down."""
_MOST_LOOKS: Final = 200
"""A file that stays open for longer is a log."""


class WriteBacks:
    def __init__(self) -> None:
        self.pending: dict[str, tuple[int, ...] | None] = {}
        """What identified each file's content before the write."""
        self._writes: Counter[str] = Counter()
        self._looks: Counter[str] = Counter()

    def begin(self, file: str) -> bool:
        """Note that a write begins, and return whether it is followed."""
        self._writes[file] += 1
        self._looks[file] = 0
        if self._writes[file] > MOST_WRITES:
            self.pending.pop(file, None)
            return False
        self.pending[file] = _identify(file)
        return True

    def take_complete(self) -> dict[str, bytes]:
        """Return the content of each file whose write has ended. A write that is never returned stays incomplete."""
        contents = {}
        for file, before in [*self.pending.items()]:
            self._looks[file] += 1
            with suppress(OSError):
                if _identify(file) not in (before, None) and not _is_open(file):
                    del self.pending[file]
                    if Path(file).stat().st_size <= MAX_SETTINGS_BYTES:
                        contents[file] = Path(file).read_bytes()
            if self._looks[file] >= _MOST_LOOKS:
                self.pending.pop(file, None)
        return contents


def _identify(file: str) -> tuple[int, ...] | None:
    try:
        status = Path(file).stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


def _is_open(file: str) -> bool:
    """Whether this process has the file open. Raises OSError."""
    real_path = os.path.realpath(file)
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # closed since
            if str(descriptor.readlink()) == real_path:
                return True
    return False
