"""Finds a job a private directory on this node's own storage, for the files that are written and polled constantly."""

import contextlib
import fcntl
import hashlib
import os
import shutil
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host.file_system import free_bytes, is_network
from zrun.core.host.trust import why_not_private

_PLACES: Final = ("/tmp", "/var/tmp", "/dev/shm")  # noqa: S108 - the directory is private, and its owner is checked
_LEAST_FREE_BYTES: Final = 256 << 20


class LocalFolder:
    """The directory of one job on one node. `path` is None if the node has no usable local storage.

    Its name depends only on the job and on `node_dir`, the node's folder in the run directory. A restarted agent thus
    finds what its predecessor left. While it is in use it is locked, which keeps systemd-tmpfiles from removing it.
    """

    def __init__(self, job: str, node_dir: Path) -> None:
        digest = hashlib.sha256(os.fsencode(node_dir)).hexdigest()[:8]
        candidates = [Path(place, f"zrun-spool-{job}-{digest}") for place in (env.get("TMPDIR"), *_PLACES) if place]
        candidates = [path for path in candidates if path.is_absolute() and not is_network(path.parent)]
        self.path = _find_or_create(candidates)

        self._handle: int | None = None
        if self.path is not None:
            with contextlib.suppress(OSError):  # it works without the lock
                self._handle = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                fcntl.flock(self._handle, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def close(self, node_dir: Path) -> None:
        """Remove the directory, after moving to `node_dir` the raw output and metrics that are not yet in the logs.

        If a move fails, the directory stays.
        """
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None
        if self.path is None:
            return
        with contextlib.suppress(OSError):
            for file in self.path.glob("attempt-*/rank-*"):
                # The offset files say how much of the others has been copied already.
                if file.suffix in (".out", ".err", ".offset", ".metrics", ".metrics-offset") and file.stat().st_size:
                    target = node_dir / file.relative_to(self.path)
                    target.parent.mkdir(mode=0o700, exist_ok=True)
                    shutil.move(file, target)
            shutil.rmtree(self.path)


def _find_or_create(candidates: list[Path]) -> Path | None:
    """Return the directory that an earlier agent has left, or else the first that can be created."""
    for path in candidates:
        if _is_private(path):
            return path
    for path in candidates:
        if _create(path):
            return path
    return None


def _is_private(path: Path) -> bool:
    return not why_not_private(path)


def _create(path: Path) -> bool:
    """Create the directory if its file system has room, and return whether it now exists and is private."""
    with contextlib.suppress(OSError):
        if free_bytes(path.parent) >= _LEAST_FREE_BYTES:
            path.mkdir(mode=0o700)
    return _is_private(path)
