"""Measures the run directories of a list, in a bounded time, because each file may cost a request to an NFS server."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

BUDGET_S: Final = 0.5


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
