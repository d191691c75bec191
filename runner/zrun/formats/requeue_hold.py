"""The file by which a node asks that its Slurm job not be requeued yet, because a snapshot is only in its memory.

A requeue ends the allocation, and would destroy that snapshot. This *hold* must work without the coordinator, and be
visible on login nodes, so it is in the run directory:

1. The agent creates the empty file with `renew`, and keeps touching it. So the hold expires if the agent dies.
2. Whoever wants to requeue the job calls `announce_requeue`, which makes the file one byte long, and waits.
3. The agent sees that size, ends its ranks, writes the snapshot to disk, and calls `release`.
"""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.run_dir import RunFolder

RENEW_S: Final = 30.0
VALID_S: Final = 150.0
"""How long a hold lasts. That is several times RENEW_S, because busy storage delays renewals, and clocks differ."""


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
    """Whether a requeue must wait for this node. Raises OSError if that is unknown."""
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
