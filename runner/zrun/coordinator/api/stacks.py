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
from zrun.core.storage import reads

LARGEST_TEXT: Final = 256 << 10
"""Only this many bytes of a file are read. The rest is not shown."""
_RANK_FILE: Final = re.compile(r"rank-(\d+)(\.[a-z-]+)*")
_CAPTURE_NAME: Final = re.compile(r"\d{8}-\d{6}-\d{3}")
"""A *capture* is the stacks from one request. Its directory is named by the time, as in 20260131-235959-123."""
_ADDRESS: Final = re.compile(r"0x[0-9a-f]{4,}")


def folder_of(folder: RunFolder) -> Path:
    return folder.root / "stacks"


def newest(folder: RunFolder) -> dict[str, Any] | None:
    """Return the latest non-empty capture, or None."""
    directory = folder_of(folder)
    if not _is_real_dir(directory):
        return None
    captures = (entry.name for entry in directory.iterdir() if _CAPTURE_NAME.fullmatch(entry.name))
    for name in sorted(captures, reverse=True):
        # Accept an incident's layout too, which has the files in a subfolder.
        by_rank = read(directory / name / "stacks") or read(directory / name)
        if by_rank:
            return {"taken": name, "ranks": by_rank, "groups": groups(by_rank)}
    return None


def read_incident_stacks(incident: Path) -> dict[str, Any]:
    """The stacks of all ranks at the time of the incident."""
    by_rank = read(incident / "stacks")
    return {"stacks": by_rank, "stack_groups": groups(by_rank)}


def read(directory: Path) -> dict[str, str]:
    """Return stack text by rank, concatenating each rank's `rank-R…` files."""
    texts: dict[int, str] = {}
    if not _is_real_dir(directory):
        return {}
    for entry in sorted(directory.iterdir()):
        match = _RANK_FILE.fullmatch(entry.name)
        text = text_of(entry) if match else None
        if match and text:
            rank = int(match[1])
            texts[rank] = f"{texts[rank]}\n{text}" if rank in texts else text
    return {str(rank): texts[rank] for rank in sorted(texts)}


def groups(by_rank: dict[str, str]) -> list[StackGroup]:
    """Group identical stacks, largest group first, ignoring addresses and thread ids."""
    ranks_by_stack: dict[str, list[int]] = {}
    for rank, text in by_rank.items():
        ranks_by_stack.setdefault(_ADDRESS.sub("0x…", text), []).append(int(rank))

    stack_groups: list[StackGroup] = [{"ranks": ranks, "stack": stack} for stack, ranks in ranks_by_stack.items()]
    return sorted(stack_groups, key=lambda group: (-len(group["ranks"]), group["ranks"]))


def _is_real_dir(directory: Path) -> bool:
    return reads.is_folder(directory) and not reads.is_link(directory)


def text_of(path: Path) -> str | None:
    """Return the text of a regular file, or None."""
    try:
        with os.fdopen(open_plain(path), "rb") as file:
            return file.read(LARGEST_TEXT).decode("utf-8", "replace")
    except OSError:
        return None  # deleted or unreadable
