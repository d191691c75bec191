"""Preserves a file that is about to be overwritten or deleted."""

import os
import secrets
import shutil
from pathlib import Path
from typing import Final

FALLBACK: Final = ".zrun-preserved"


def preserve(path: Path, targets: list[Path], *, in_place: bool) -> Path:
    """Keep the content of `path` at the first target that has room, and return that target.

    A hard link is enough unless the file is about to be modified `in_place`. Several ranks may call this for the same
    file: the first complete copy wins.

    Raises:
        OSError: If no target can be written.

    """
    if existing := next((target for target in targets if target.exists()), None):
        return existing
    for target in targets[:-1]:
        try:
            return _store(path, target, in_place=in_place)
        except OSError:
            continue
    return _store(path, targets[-1], in_place=in_place)


def _store(path: Path, target: Path, *, in_place: bool) -> Path:
    target.parent.mkdir(parents=True, exist_ok=True)
    if not in_place and _link(path, target):
        return target
    if shutil.disk_usage(target.parent).free < 2 * path.stat().st_size:  # leave room for the next checkpoint
        raise OSError(f"not enough free space in {target.parent}")
    partial = target.with_name(f".{secrets.token_hex(4)}.tmp")
    try:
        shutil.copy2(path, partial)
        if not _link(partial, target):
            partial.rename(target)
    finally:
        partial.unlink(missing_ok=True)
    return target


def _link(path: Path, target: Path) -> bool:
    try:
        os.link(path, target)
    except OSError:  # another file system, no hard links, or another rank was first
        return target.exists()
    return True
