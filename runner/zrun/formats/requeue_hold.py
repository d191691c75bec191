"""The file by which a node asks that its Slurm job not be requeued yet, because a snapshot is only in its memory.

It matters when the coordinator is lost, and must reach login nodes too, so it is in the run directory. The agent
touches it periodically, so it expires if the agent dies.
"""

import os
import time
from pathlib import Path
from typing import Final

from zrun.core.run_dir import RunFolder

RENEW_S: Final = 30.0
VALID_S: Final = 150.0
"""Several renewals, because busy storage delays them, and clocks differ."""


def renew(folder: RunFolder, node: str) -> None:
    """Raises OSError."""
    _path(folder, node).touch(0o600)


def release(folder: RunFolder, node: str) -> None:
    """Raises OSError."""
    _path(folder, node).unlink(missing_ok=True)


def is_held(folder: RunFolder, node: str) -> bool:
    """Raises OSError, because a failed read does not show that the snapshot is safe."""
    try:
        with _path(folder, node).open("rb") as file:  # NFS refreshes a file's times when it is opened
            renewed_at = os.fstat(file.fileno()).st_mtime
    except FileNotFoundError:
        return False
    return time.time() < renewed_at + VALID_S


def _path(folder: RunFolder, node: str) -> Path:
    return folder.node(node) / "requeue-hold"
