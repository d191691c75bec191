"""Stamps files, so that the coordinator can tell whether two nodes see the same version of a save.

A stamp has sizes and modification times, which a shared file system gives all its clients alike, and `rsync -a` keeps.
A small file that need only be present gets the digest of its content, since each node may have a copy of the script.
"""

import hashlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_LARGEST_READ: Final = 1 << 20


def stamp_paths(present: Iterable[str], identical: Iterable[str]) -> dict[str, str]:
    """Return a stamp for each path, which is empty if it cannot be read."""
    stamps = {path: _stamp_present(Path(path)) for path in present}
    return stamps | {path: _stamp(Path(path)) for path in identical}


def _stamp_present(path: Path) -> str:
    try:
        if path.is_file() and path.stat().st_size <= _LARGEST_READ:
            return hashlib.sha256(path.read_bytes()).hexdigest()[:32]
    except OSError:
        return ""
    return "present" if os.access(path, os.R_OK) else ""


def _stamp(path: Path) -> str:
    digest = hashlib.sha256()
    try:
        files = sorted(filter(Path.is_file, path.rglob("*"))) if path.is_dir() else [path]
        for file in files:
            with file.open("rb") as opened:  # opening it makes NFS drop the attributes that it has cached
                status = os.fstat(opened.fileno())
            digest.update(os.fsencode(f"{file.relative_to(path)}\0{status.st_size}\0{status.st_mtime_ns}\0"))
    except OSError:
        return ""
    return digest.hexdigest()[:32] if files else ""
