"""What runs keep on disk. Each file may cost a request to an NFS server, so measuring has a time limit."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from zrun.client.stored import read_spec
from zrun.core.run_dir import RunFolder

BUDGET_S: Final = 0.5


def without_deleted(status: dict[str, Any], folder: RunFolder | None) -> dict[str, Any]:
    """Drop the checkpoints that were deleted after the job's end. Those that may be on another machine stay."""
    if folder is None or status.get("live") or "checkpoints" not in status:
        return status

    def is_gone(location: str) -> bool:
        path = folder.root / location
        return "://" not in location and not os.path.lexists(path) and os.path.lexists(path.parent.parent)

    place = read_spec(folder)["checkpoint"]["dir"]
    own, listed = status.get("script_checkpoint"), status["checkpoints"]
    kept = [one for one in listed if not (one["name"].startswith("step-") and is_gone(f"{place}/{one['name']}"))]
    point = status.get("resume_point")
    if point and point["path"] and is_gone(point["path"]):
        status = status | {"resume_point": None}
    return status | {"checkpoints": kept, "script_checkpoint": None if not own or is_gone(own["path"]) else own}


def add_disk_use(rows: list[dict[str, Any]], key: str) -> None:
    """Measure the directory `row[key]`. Unless `disk_exact`, `disk_bytes` is a lower bound; it is None if unknown."""
    deadline = time.monotonic() + BUDGET_S
    with ThreadPoolExecutor(16) as pool:
        for row, (size, exact) in zip(rows, pool.map(lambda row: _measure(row[key], deadline), rows), strict=True):
            row.update(disk_bytes=size or None, disk_exact=exact)


def _measure(root: str, deadline: float) -> tuple[int, bool]:
    """Walk in the order of names, which begins with the checkpoints. Links are not followed."""
    sizes: dict[int, int] = {}
    for folder, folders, files in os.walk(root):
        folders.sort()
        for name in (".", *files):
            if time.monotonic() >= deadline:
                return sum(sizes.values()), False
            with suppress(OSError):
                found = os.lstat(f"{folder}/{name}")
                sizes[found.st_ino] = found.st_blocks * 512
    return sum(sizes.values()), bool(sizes)
