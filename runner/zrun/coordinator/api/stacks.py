"""Reads and groups the stack dumps that agents write to the run directory.

File names come from directory listings, never from a request. Anything but a regular file is ignored.
"""

import os
import re
from pathlib import Path
from typing import Any, Final

from zrun.coordinator.api.responses import StackGroup
from zrun.core.host.private_files import open_plain
from zrun.core.run_dir import RunFolder

LARGEST_TEXT: Final = 256 << 10
_RANK: Final = re.compile(r"rank-(\d+)(\.[a-z-]+)*")
_TAKEN: Final = re.compile(r"\d{8}-\d{6}-\d{3}")
_ADDRESS: Final = re.compile(r"0x[0-9a-f]{4,}")


def folder_of(folder: RunFolder) -> Path:
    return folder.root / "stacks"


def newest(folder: RunFolder) -> dict[str, Any] | None:
    """Return the latest non-empty capture, or None."""
    place = folder_of(folder)
    if not _is_real_dir(place):
        return None
    for name in sorted((e.name for e in place.iterdir() if _TAKEN.fullmatch(e.name)), reverse=True):
        by_rank = read(place / name / "stacks") or read(place / name)
        if by_rank:
            return {"taken": name, "ranks": by_rank, "groups": groups(by_rank)}
    return None


def evidence(incident: Path) -> dict[str, Any]:
    """The stacks of all ranks at the time of the incident."""
    by_rank = read(incident / "stacks")
    return {"stacks": by_rank, "stack_groups": groups(by_rank)}


def read(place: Path) -> dict[str, str]:
    """Return stack text by rank, concatenating each rank's `rank-R…` files."""
    found: dict[int, str] = {}
    if not _is_real_dir(place):
        return {}
    for entry in sorted(place.iterdir()):
        match = _RANK.fullmatch(entry.name)
        text = text_of(entry) if match else None
        if match and text:
            rank = int(match[1])
            found[rank] = f"{found[rank]}\n{text}" if rank in found else text
    return {str(rank): found[rank] for rank in sorted(found)}


def groups(by_rank: dict[str, str]) -> list[StackGroup]:
    """Group identical stacks, largest group first, ignoring addresses and thread ids."""
    same: dict[str, list[int]] = {}
    for rank, text in by_rank.items():
        same.setdefault(_ADDRESS.sub("0x…", text), []).append(int(rank))
    ordered = sorted(same.items(), key=lambda item: (-len(item[1]), item[1]))
    return [{"ranks": ranks, "stack": stack} for stack, ranks in ordered]


def _is_real_dir(place: Path) -> bool:
    return place.is_dir() and not place.is_symlink()


def text_of(path: Path) -> str | None:
    """Return the text of a regular file, or None."""
    try:
        with os.fdopen(open_plain(path), "rb") as file:
            return file.read(LARGEST_TEXT).decode("utf-8", "replace")
    except OSError:
        return None  # deleted or unreadable
