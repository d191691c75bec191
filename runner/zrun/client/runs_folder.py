"""Chooses the default parent of the run directories."""

import contextlib
import os
from pathlib import Path

from zrun.client.registry import state_folder
from zrun.core.ids import JOB_ID


def default_runs_folder(project: Path) -> Path:
    """Return `project/runs`, or the project's folder in the user's state directory if only that is writable."""
    runs = project.absolute() / "runs"
    fallback = state_folder() / "runs" / _key(runs)
    return runs if _can_create_in(runs) or not _can_create_in(fallback) else fallback


def sharing_notice(runs: Path) -> str:
    """Return a notice if other programs keep entries in `runs`, the first time only."""
    marker = state_folder() / "shared-folders" / _key(runs)
    try:
        other = next(
            entry.name for entry in runs.iterdir() if entry.name[0] != "." and not JOB_ID.fullmatch(entry.name)
        )
        if marker.exists():
            return ""
    except (OSError, StopIteration):
        return ""

    with contextlib.suppress(OSError):  # at worst the notice is repeated
        marker.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        marker.touch(mode=0o600)
    return (
        f"{runs} also holds {other}, so a script that lists or clears it will meet zrun's run directories; "
        "move them with --run-dir DIR"
    )


def _can_create_in(folder: Path) -> bool:
    existing = next(path for path in (folder, *folder.parents) if os.path.lexists(path))
    return os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK)  # noqa: PTH112 - never raises


def _key(runs: Path) -> str:
    """Return a file name that stands for this project: its name, and a digest of its path."""
    import hashlib  # only now, so that a supervisor does not load OpenSSL

    return f"{runs.parent.name[:64]}-{hashlib.sha256(os.fsencode(runs)).hexdigest()[:8]}"
