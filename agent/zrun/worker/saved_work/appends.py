"""Reports the data files that a script appends to, since a restart would append the same rows again.

Logs are not data, and a file that the script has emptied or deleted first holds the rows of one attempt only.
"""

import os
import re
import stat
import sys
from typing import Any, Final

from zrun.core import env
from zrun.core.ipc.events import RankEventKind
from zrun.worker.rank.context import RankContext

_NOT_DATA: Final = re.compile(
    r"\.(log|lock|incomplete|part|tmp)$|/logs?(\.txt)?$|/std(out|err)[^/]*$|tfevents|/\.cache/|^/(dev/(?!shm/)|proc/|sys/)"
)
_MAX_REPORTED: Final = 100
_MAX_REMEMBERED: Final = 10_000


class Appends:
    """Receives file operations before they are carried out."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._own_dirs = tuple(f"{place}/" for place in env.select((env.RUN_DIR, env.SPOOL_DIR)).values())
        self._reported: set[str] = set()
        self._emptied: set[str] = set()

    def opened(self, name: Any, flags: int) -> None:
        if flags & os.O_TRUNC:
            self.emptied(name)
        elif flags & os.O_APPEND and len(self._reported) < _MAX_REPORTED:
            path = _absolute(name)
            if path and path not in self._reported and not path.startswith(self._own_dirs) and _is_data(path):
                self._reported.add(path)
                if (size := _size(path)) is not None:
                    self._rank.note(RankEventKind.APPENDS, path=path, size=size, emptied=path in self._emptied)

    def emptied(self, name: Any) -> None:
        if len(self._emptied) < _MAX_REMEMBERED:
            self._emptied.add(_absolute(name))


def _absolute(name: Any) -> str:
    """Return "" for a descriptor. Links are not resolved, because a script may open its file once per row."""
    return "" if isinstance(name, int) else os.path.abspath(os.fsdecode(name))  # noqa: PTH100


def _is_data(path: str) -> bool:
    frame: Any = sys._getframe()  # noqa: SLF001 - documented, and inspect.stack() would read source files
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] not in ("logging", "loguru"):
        frame = frame.f_back
    return frame is None and not _NOT_DATA.search(path)


def _size(path: str) -> int | None:
    """Return None unless the file is a regular one or does not exist yet."""
    try:
        status = os.stat(path)  # noqa: PTH116
    except (OSError, ValueError):
        return 0
    return status.st_size if stat.S_ISREG(status.st_mode) else None
