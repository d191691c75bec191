"""Node health checks: full disks and low memory. New attempts are not placed on an unhealthy node."""

import os
import tempfile
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import psutil

from zrun.agent.host.vitals import SHM

MIN_FREE_BYTES: Final = 64 << 10
"""With fewer free bytes a disk counts as full, since file systems reserve a few blocks."""


LIMIT_S: Final = 0.5
"""Timeout for an unresponsive file system, such as one whose server is down."""


def full_disks(places: Iterable[Path]) -> list[str]:
    """Describe each full file system among `places` once, by its mount point: `/data (0 bytes free of 1048576)`."""
    found: list[str] = []
    thread = threading.Thread(target=lambda: found.extend(_find_full_disks(places)), name="zrun-disks", daemon=True)
    thread.start()
    thread.join(LIMIT_S)
    return list(found)


def _find_full_disks(places: Iterable[Path]) -> list[str]:
    by_device: dict[int, str] = {}
    for wanted in places:
        place = next((folder for folder in (wanted, *wanted.parents) if folder.exists()), wanted)
        try:
            disk, device = os.statvfs(place), place.stat().st_dev
            mount = _mount_point(place)  # the write that failed may have gone to any folder on it
        except OSError:
            continue
        free, size = disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize
        if size and free < MIN_FREE_BYTES:
            by_device.setdefault(device, f"{mount} ({free} bytes free of {size})")
        elif disk.f_files and not disk.f_favail:
            by_device.setdefault(device, f"{mount} (no inodes free of {disk.f_files})")
    return list(by_device.values())


def _mount_point(place: Path) -> Path:
    real = place.resolve()
    return next((folder for folder in (real, *real.parents) if os.path.ismount(folder)), real)


EVERY_S: Final = 10.0
MIN_FREE_MEMORY: Final = 256 << 20


class HealthCheck:
    def __init__(self) -> None:
        self._checked_at = -EVERY_S
        self._found = ""

    def check(self) -> str:
        """Describe the node's problems, or return an empty string. The result is cached for EVERY_S."""
        now = time.monotonic()
        if now - self._checked_at >= EVERY_S:
            self._checked_at = now
            full = [f"no space left on {disk}" for disk in full_disks([SHM, Path(tempfile.gettempdir())])]
            free = psutil.virtual_memory().available
            short = [f"only {free >> 20} MiB of memory are free"] if free < MIN_FREE_MEMORY else []
            self._found = "; ".join(full + short)
        return self._found
