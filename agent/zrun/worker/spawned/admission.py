"""Waits until the agent has taken in a rank that the script has started, after its event JOINED."""

import math
import os
import time
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.ipc.events import admission_path

_POLL_S: Final = 0.01


def wait(limit_s: float = math.inf) -> bool:
    """Return whether this process is watched, and has its channels for output."""
    deadline = time.monotonic() + limit_s
    while not _path().exists():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    return True


def forget() -> None:
    """Call before the process joins, since it may have been a rank of an earlier group."""
    _path().unlink(missing_ok=True)


def _path() -> Path:
    return admission_path(Path(env.get(env.SPOOL_DIR)), os.getpid())
