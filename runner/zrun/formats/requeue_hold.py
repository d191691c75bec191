"""The file by which a node asks that its Slurm job not be requeued yet, because a snapshot is only in its memory.

It matters when the coordinator is lost, and must reach login nodes too, so it is in the run directory. The agent
touches it periodically, so it expires if the agent dies. The file is empty until someone who wants to requeue the job
gives it a size, which tells the agent to end its ranks and write.
"""

import os
import time
from pathlib import Path
from typing import Final

from zrun.core.run_dir import RunFolder

RENEW_S: Final = 30.0
VALID_S: Final = 150.0
"""Several renewals, because busy storage delays them, and clocks differ."""


def renew(folder: RunFolder, node: str) -> bool:
    """Return whether a requeue waits for this node. Raises OSError."""
    handle = os.open(_path(folder, node), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.utime(handle)
        return os.fstat(handle).st_size > 0
    finally:
        os.close(handle)


def release(folder: RunFolder, node: str) -> None:
    """Raises OSError."""
    _path(folder, node).unlink(missing_ok=True)


def announce_requeue(folder: RunFolder, node: str) -> bool:
    """Return whether the requeue must wait for this node. Raises OSError, which does not show that it need not."""
    try:
        with _path(folder, node).open("r+b") as file:  # NFS refreshes a file's times when it is opened
            status = os.fstat(file.fileno())
            is_held = time.time() < status.st_mtime + VALID_S
            if is_held and not status.st_size:
                file.truncate(1)  # unlike a write, this needs no space
    except FileNotFoundError:
        return False
    return is_held


def _path(folder: RunFolder, node: str) -> Path:
    return folder.node(node) / "requeue-hold"
