"""Stamps files, so that the coordinator can tell whether two nodes see the same version of a save.

A stamp has sizes and modification times, which a shared file system gives all its clients alike, and `rsync -a` keeps.
"""

import hashlib
import os
from collections.abc import Iterable
from pathlib import Path


def stamp_paths(present: Iterable[str], identical: Iterable[str]) -> dict[str, str]:
    """Return a stamp for each path, which is empty if it cannot be read. Only `identical` ones get a version."""
    stamps = {path: "present" if os.access(path, os.R_OK) else "" for path in present}
    return stamps | {path: _stamp(Path(path)) for path in identical}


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
