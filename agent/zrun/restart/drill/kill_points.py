"""Named points in a save, for fault injection by drills and tests.

`ZRUN_KILL_AT=POINT:N` kills the process the Nth time it reaches POINT; `POINT:N:group` kills its process group. The
variable is honored only under pytest.
"""

import os
import signal
from collections.abc import Callable
from typing import Final

from zrun.core import env

POINTS: Final = (
    "copy",  # after the copy
    "write",  # in the middle of the file
    "fsync",  # before the file's fsync
    "part",  # when this rank's part is on disk
    "manifest",  # before the manifest is written
    "rename",  # before the folder has its final name
    "prune",  # before old checkpoints are removed
)
_arrived: Final[dict[str, int]] = {}
_listeners: Final[list[Callable[[str], None]]] = []


def listen(listener: Callable[[str], None]) -> None:
    """Register a callback for every point. It runs in the saving thread, and an exception fails the save."""
    _listeners.append(listener)


def reached(point: str) -> None:
    """Signal that a save has reached `point`."""
    for listener in _listeners:
        listener(point)
    request = env.get(env.KILL_AT)
    if not request or not env.get(env.UNDER_TEST):
        return
    wanted_point, number, *group = request.split(":")
    if wanted_point != point:
        return

    _arrived[point] = _arrived.get(point, 0) + 1
    if _arrived[point] != int(number):
        return
    if group:
        os.killpg(os.getpgrp(), signal.SIGKILL)
    else:
        os.kill(os.getpid(), signal.SIGKILL)
