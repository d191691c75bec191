"""Helps zrun's processes go on after their run directory was deleted, as by a script that clears ./runs."""

import contextlib
import math
import os
import shutil
from pathlib import Path
from typing import Final

from zrun.core.host.private_files import open_append

CHECK_S: Final = 0.5


class DeletionWatch:
    """Reports a path once it was missing at two checks in a row.

    Creating it sooner could make the script's own `rmtree` fail, or the `mkdir` that follows.
    """

    def __init__(self) -> None:
        self._checked_at = -math.inf
        self._missing = False

    def is_due(self, now: float) -> bool:
        return now - self._checked_at >= CHECK_S

    def is_deleted(self, path: Path, now: float) -> bool:
        """Checks at most every CHECK_S, and returns False in between. `now` is monotonic."""
        if not self.is_due(now):
            return False
        before, self._missing, self._checked_at = self._missing, is_missing(path), now
        return before and self._missing


def is_missing(path: Path) -> bool:
    """False if the file system cannot tell."""
    try:
        path.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def restore_own_log() -> None:
    """If stderr is a deleted file, create it again with its contents, for stdout too if that is the same file."""
    with contextlib.suppress(OSError):  # the log is lost, and nothing else
        own = Path("/proc/self/fd/2")
        name = str(own.readlink())
        if os.fstat(2).st_nlink or not name.endswith(" (deleted)"):
            return
        descriptors = (1, 2) if os.path.sameopenfile(1, 2) else (2,)
        with own.open("rb") as old, os.fdopen(open_append(Path(name.removesuffix(" (deleted)"))), "ab") as new:
            shutil.copyfileobj(old, new)
            for descriptor in descriptors:
                os.dup2(new.fileno(), descriptor)
