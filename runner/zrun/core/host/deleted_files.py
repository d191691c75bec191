"""Helps zrun's processes go on after their run directory was deleted, as by a script that clears ./runs."""

import contextlib
import math
import os
import shutil
from pathlib import Path
from typing import Final

from zrun.core.host.file_system import is_network
from zrun.core.host.private_files import open_append

CHECK_S: Final = 0.5
SLOWEST_CHECK_S: Final = 300.0
_STDERR: Final = Path("/proc/self/fd/2")
_BACKOFF: Final = 0.25
"""On shared storage, the interval between checks is this share of the time since the last `reset_check_interval`."""


class DeletionWatch:
    """Tells its owner when to create a deleted path again. The owner calls `is_deleted` in its loop.

    A path is reported once it was missing at two checks in a row. Creating it sooner could make the script's own
    `rmtree` fail, or the `mkdir` that follows.

    A local disk is checked every CHECK_S. A file server must not be polled like that, so its checks slow down: to every
    15 s after a minute, and every 5 minutes after 20. Scripts clear folders when they start or end, so the owner calls
    `reset_check_interval` at those times.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._is_on_shared_storage: bool | None = None
        """It is determined at the first check, because that may block."""
        self._checked_at = -math.inf
        self._backoff_began_at: float | None = None
        self._is_path_missing = False
        self._own_log = Path(str(_STDERR.readlink()).removesuffix(" (deleted)")) if _STDERR.is_symlink() else _STDERR
        """The path of stderr. It is read now, because the link follows a folder that is renamed and then deleted."""

    def reset_check_interval(self) -> None:
        """Return to frequent checks, because the job has changed its state."""
        self._backoff_began_at = None

    @property
    def due_at(self) -> float:
        quiet_s = 0.0
        if self._is_on_shared_storage and self._backoff_began_at is not None:
            quiet_s = self._checked_at - self._backoff_began_at
        return self._checked_at + min(max(CHECK_S, _BACKOFF * quiet_s), SLOWEST_CHECK_S)

    def is_due(self, now: float) -> bool:
        return now >= self.due_at

    def is_deleted(self, path: Path, now: float) -> bool:
        """Whether `path` is missing at this check and the previous one. False unless a check is due at `now`."""
        if not self.is_due(now):
            return False

        was_missing = self._is_path_missing
        self._is_path_missing = is_missing(path)
        self._checked_at = now
        if self._is_on_shared_storage is None:
            self._is_on_shared_storage = is_network(self._folder)
        # The slowing down begins at the first check after a reset. It begins anew if the path is missing, so that the
        # confirming check follows soon.
        if self._backoff_began_at is None or self._is_path_missing:
            self._backoff_began_at = now
        return was_missing and self._is_path_missing

    def restore_own_log(self) -> None:
        """If stderr is a deleted file, create it again with its contents, for stdout too if that is the same file."""
        with contextlib.suppress(OSError):  # a failure loses only this process's log
            if _STDERR.is_file() and is_missing(self._own_log):
                with _STDERR.open("rb") as old, os.fdopen(open_append(self._own_log), "ab") as new:
                    shutil.copyfileobj(old, new)
                    descriptors = [1, 2] if os.path.sameopenfile(1, 2) else [2]
                    for descriptor in descriptors:
                        os.dup2(new.fileno(), descriptor)


def is_missing(path: Path) -> bool:
    """Whether the path is known not to exist. Any other error of the file system gives False."""
    try:
        path.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False
