"""Chooses the default parent of the run directories."""

import contextlib
import os
from pathlib import Path

from zrun.client.registry import state_folder
from zrun.core import split_runs
from zrun.core.host import trust
from zrun.core.host.probe_files import has_fixed_modes
from zrun.core.ids import JOB_ID
from zrun.core.storage import reads


def default_runs_folder(project: Path, *, has_token: bool = True) -> Path:
    """Return `project/runs`, or the project's folder in the user's state directory if only that is fit for runs.

    `has_token` is false for a job of a standing coordinator, whose run directory need not be private.
    """
    runs = project.absolute() / "runs"
    fallback = state_folder() / "runs" / _key(runs)
    if not _can_create_in(runs):
        return fallback if _can_create_in(fallback) else runs
    if has_token and _has_fixed_modes(runs):
        return _make_records_folder(runs) or runs
    return runs


def _make_records_folder(runs: Path) -> Path | None:
    """Return a folder for the records of split runs (core/split_runs.py), or None if no place is private."""
    name = _key(runs) + split_runs.SUFFIX
    in_state_folder = state_folder() / "runs" / name
    if not _has_fixed_modes(in_state_folder):
        with contextlib.suppress(OSError):
            split_runs.mark(in_state_folder, runs)
            return in_state_folder

    # The home may be read-only, or on the project's mount.
    for place in trust.temporary_places():
        own_folder = place / f"zrun-state-{os.geteuid()}"
        with contextlib.suppress(OSError):
            own_folder.mkdir(mode=0o700, exist_ok=True)
            if not trust.why_not_private(own_folder):
                split_runs.mark(own_folder / name, runs)
                return own_folder / name
    return None


def sharing_notice(runs: Path) -> str:
    """Return a notice if other programs keep entries in `runs`, the first time only."""
    marker = state_folder() / "shared-folders" / _key(runs)
    try:
        other = next(
            entry.name for entry in runs.iterdir() if entry.name[0] != "." and not JOB_ID.fullmatch(entry.name)
        )
        if reads.exists(marker):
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


def _nearest_existing(folder: Path) -> Path:
    return next(path for path in (folder, *folder.parents) if os.path.lexists(path))


def _has_fixed_modes(folder: Path) -> bool:
    with contextlib.suppress(OSError):  # whatever is written there next reports the error
        return has_fixed_modes(_nearest_existing(folder))
    return False


def _can_create_in(folder: Path) -> bool:
    existing = _nearest_existing(folder)
    return os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK)  # noqa: PTH112 - never raises


def _key(runs: Path) -> str:
    """Return a file name that stands for this project: its name, and a digest of its path."""
    import hashlib  # only now, so that a supervisor does not load OpenSSL

    return f"{runs.parent.name[:64]}-{hashlib.sha256(os.fsencode(runs)).hexdigest()[:8]}"
