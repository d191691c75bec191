"""The file by which a node asks that its Slurm job not be requeued yet, because a snapshot is only in its memory.

It matters when the coordinator is lost, and must reach login nodes too, so it is in the run directory. The agent
touches it periodically, so it expires if the agent dies. The file is empty until someone who wants to requeue the job
gives it a size, which tells the agent to end its ranks and write.
"""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.run_dir import RunFolder

RENEW_S: Final = 30.0
VALID_S: Final = 150.0
"""Several renewals, because busy storage delays them, and clocks differ."""


def renew(folder: RunFolder, node: str) -> bool:
    """Create or renew the node's hold, and return whether a requeue waits for it. Raises OSError."""
    handle = os.open(_path(folder, node), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.utime(handle)
        return os.fstat(handle).st_size > 0
    finally:
        os.close(handle)


def release(folder: RunFolder, node: str) -> None:
    """Withdraw the node's hold. Raises OSError."""
    _path(folder, node).unlink(missing_ok=True)


def is_held(folder: RunFolder, node: str) -> bool:
    """Whether a requeue must wait for this node. Raises OSError, which does not show that it need not."""
    try:
        with _path(folder, node).open("rb") as file:  # NFS refreshes a file's times when it is opened
            return time.time() < os.fstat(file.fileno()).st_mtime + VALID_S
    except FileNotFoundError:
        return False


def announce_requeue(folder: RunFolder, node: str) -> bool:
    """Like `is_held`, and tell the node's agent that a requeue waits for it."""
    if not is_held(folder, node):
        return False
    path = _path(folder, node)
    with suppress(FileNotFoundError):  # it has just been released
        if not path.stat().st_size:  # only once, because this also renews the hold
            os.truncate(path, 1)  # unlike a write, it needs no space
    return True


def _path(folder: RunFolder, node: str) -> Path:
    return folder.node(node) / "requeue-hold"
