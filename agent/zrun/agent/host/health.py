"""Node health checks: full disks and low memory. New attempts are not placed on an unhealthy node."""

import errno
import os
import tempfile
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from zrun.agent.host.vitals import SHM
from zrun.core.host.probe_files import stat_new_file

MIN_FREE_BYTES: Final = 64 << 10
"""With fewer free bytes a disk counts as full, since file systems reserve a few blocks."""


LIMIT_S: Final = 0.5
"""Timeout for an unresponsive file system, such as one whose server is down."""


def full_disks(places: Iterable[Path], file_without_space: str | None = None) -> list[str]:
    """Describe each full file system among `places` once, by its mount point: `/data (0 bytes free of 1048576)`.

    If a rank knows the file for which there was no space, only that file's disk is described.
    """
    descriptions: list[str] = []

    def search() -> None:
        with suppress(OSError):
            if file_without_space is None:
                descriptions.extend(_find_full_disks(places))
            else:
                descriptions.append(_describe_disk_of(Path(file_without_space)))

    # A call to an unresponsive file system may block for ever, so search in a thread that can be abandoned. After such
    # a timeout, no disk is reported as full.
    thread = threading.Thread(target=search, name="zrun-disks", daemon=True)
    thread.start()
    thread.join(LIMIT_S)
    return list(descriptions)


def _describe_disk_of(file: Path) -> str:
    """Describe the disk of a failed write. It may show free space, under a quota or once the file is removed."""
    disks = _find_full_disks([file]) or [f"{_mount_point(file)} (or a quota there)"]
    return f"{disks[0]}, while writing {file}"


def _find_full_disks(places: Iterable[Path]) -> list[str]:
    by_device: dict[int, str] = {}
    for wanted in places:
        # A path that does not exist yet would be on the disk of its nearest existing parent.
        place = next((folder for folder in (wanted, *wanted.parents) if folder.exists()), wanted)
        try:
            disk = os.statvfs(place)
            device = place.stat().st_dev
            mount = _mount_point(place)  # the write that failed may have gone to any folder on it
        except OSError:
            continue

        free = disk.f_bavail * disk.f_frsize
        size = disk.f_blocks * disk.f_frsize
        # Some file systems report a total of 0 bytes or 0 inodes. They have no such limit, and are not full.
        if size and free < MIN_FREE_BYTES:
            by_device.setdefault(device, f"{mount} ({free} bytes free of {size})")
        elif disk.f_files and not disk.f_favail and _refuses_new_files(place):
            by_device.setdefault(device, f"{mount} (no inodes free of {disk.f_files})")
    return list(by_device.values())


def _refuses_new_files(place: Path) -> bool:
    """Whether a file cannot be created for lack of space. rclone 1.60 always reports that no inodes are free."""
    try:
        stat_new_file(place if place.is_dir() else place.parent)
    except OSError as error:
        return error.errno in {errno.ENOSPC, errno.EDQUOT}
    return False


def _mount_point(place: Path) -> Path:
    real = place.resolve()
    return next((folder for folder in (real, *real.parents) if os.path.ismount(folder)), real)


EVERY_S: Final = 10.0
MIN_FREE_MEMORY: Final = 256 << 20


class HealthCheck:
    def __init__(self) -> None:
        self._checked_at = -EVERY_S
        self._problems = ""

    def check(self) -> str:
        """Describe the node's problems, or return an empty string. The result is cached for EVERY_S."""
        now = time.monotonic()
        if now - self._checked_at >= EVERY_S:
            self._checked_at = now
            full = [f"no space left on {disk}" for disk in full_disks([SHM, Path(tempfile.gettempdir())])]
            free = psutil.virtual_memory().available
            short = [f"only {free >> 20} MiB of memory are free"] if free < MIN_FREE_MEMORY else []
            self._problems = "; ".join(full + short)
        return self._problems
