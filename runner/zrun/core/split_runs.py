"""Finds the checkpoints of a *split* run, whose project is on a file system with fixed modes.

No file can be private there, so the run directory is in the user's state folder. A home may be small, or end with its
container, so a relative `checkpoint.dir` still lies below the project's `runs/JOB`. The run directory links to it.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.host import atomic_files, private_files
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath, parse_location

SUFFIX: Final = ".records"
"""Ends the name of a folder whose runs are split."""
_MARKER: Final = ".project-runs"
"""The file in that folder that has the path of the project's `runs`."""


def mark(runs_dir: Path, project_runs: Path) -> None:
    """Create the folder for the records of a project's runs. Raises OSError."""
    if find_project_runs(runs_dir) != project_runs:
        private_files.make_folder(runs_dir)
        atomic_files.write_bytes(runs_dir / _MARKER, os.fsencode(project_runs))


def find_project_runs(runs_dir: Path) -> Path | None:
    """Return the project's `runs`, or None unless the runs in `runs_dir` are split."""
    if runs_dir.suffix == SUFFIX:
        with suppress(OSError):
            return Path(os.fsdecode((runs_dir / _MARKER).read_bytes()))
    return None


def find_project_folder(run_dir: Path) -> Path | None:
    """Return the project's `runs/JOB`, which need not exist, or None unless the run is split."""
    project_runs = find_project_runs(run_dir.parent)
    return None if project_runs is None else project_runs / run_dir.name


def find_checkpoints(run_dir: Path, checkpoint_dir: str) -> Path | None:
    """Return where a split run has a `checkpoint.dir` that would be inside its directory, and else None."""
    path = Path(checkpoint_dir)
    if "://" in checkpoint_dir or path.is_absolute() or not path.parts or ".." in path.parts:
        return None
    project_folder = find_project_folder(run_dir)
    return None if project_folder is None else project_folder / path


def link_checkpoints(run_dir: Path, checkpoint_dir: str) -> None:
    """Let readers find a split run's checkpoints in its directory, and hide them from git. Raises OSError."""
    project_folder = find_project_folder(run_dir)
    if project_folder is None or (target := find_checkpoints(run_dir, checkpoint_dir)) is None:
        return
    with suppress(OSError):  # the ranks report a directory that they cannot write
        private_files.make_unversioned_folder(project_folder)
    link = run_dir / checkpoint_dir
    if not os.path.lexists(link):
        private_files.make_folder(link.parent)
        link.symlink_to(target)


def locate_for_writing(checkpoint_dir: str, run_dir: Path) -> StoragePath:
    """Like `parse_location`, but follow the link, through which a missing folder cannot be created.

    A node with a run directory of its own has no link, and so leaves the checkpoints to the first node.
    """
    target = find_checkpoints(run_dir, checkpoint_dir)
    if target is not None and reads.is_link(run_dir / checkpoint_dir):
        return target
    return parse_location(checkpoint_dir, run_dir)
