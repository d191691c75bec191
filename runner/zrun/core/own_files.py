"""Finds the files and folders that zrun has put among the user's, whichever job or release has made them."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from zrun.core.host.procfs import read_or_empty
from zrun.core.ids import JOB_ID
from zrun.core.run_dir import RunFolder

_HIDDEN_NAME: Final = re.compile(r"\.zrun-.+|\.(launch|tasks)-\d+\.lock")
"""Preserved copies and unfinished saves beside the script's files, and the locks beside the runs."""
_DRILL: Final = re.compile(r".+-\d{8}-\d{6}(-\d+)?")


def find_own_paths(top: Path) -> Iterator[Path]:
    """Yield zrun's files and folders below `top`, without their contents. Links to folders are not followed.

    `top` itself is never one of them: whoever names a run directory, or a checkpoint in one, means it.
    """
    for parent, folders, files in os.walk(top):
        own_folders = [name for name in folders if is_own_folder(Path(parent, name))]
        own_files = list(filter(_HIDDEN_NAME.fullmatch, files))
        if _holds_drills(Path(parent)):
            own_folders += filter(_DRILL.fullmatch, folders)
            own_files.append(".gitignore")

        yield from (Path(parent, name) for name in (*own_folders, *own_files))
        folders[:] = set(folders).difference(own_folders)


def is_own_below(top: Path, path: Path) -> bool:
    """Whether `path` is, or lies in, one of the paths that `find_own_paths(top)` yields."""
    return any(is_own_folder(entry) or _is_drill(entry) for entry in (path, *path.parents) if top in entry.parents)


def _is_drill(path: Path) -> bool:
    return _holds_drills(path.parent) and (path.name == ".gitignore" or bool(_DRILL.fullmatch(path.name)))


def is_own_folder(path: Path) -> bool:
    if path.name == ".submitted":  # the job files that the Python client has written
        return _is_unversioned(path)
    return bool(_HIDDEN_NAME.fullmatch(path.name)) or _is_run_directory(path)


def _is_run_directory(path: Path) -> bool:
    """Whether the contents show a run. A name alone does not, since `resnet-2024` has the form of a job's id."""
    folder = RunFolder(path)
    has_spec = os.path.lexists(folder.spec_json) and os.path.lexists(folder.job_yaml)
    if not JOB_ID.fullmatch(path.name):
        return has_spec and os.path.lexists(folder.journal)  # a copy under another name

    # There is no spec at a run's start, on a node with its own disk, or where a split run has its checkpoints.
    is_placed_as_run = path.parent.name == "runs" or any(
        map(os.path.lexists, (folder.token, folder.coordinator_address_file))
    )
    return has_spec or (is_placed_as_run and _is_unversioned(path))


def _holds_drills(path: Path) -> bool:
    return path.name == "drills" and _is_unversioned(path)


def _is_unversioned(path: Path) -> bool:
    """Whether the folder has the file that `make_unversioned_folder` writes."""
    return read_or_empty(path / ".gitignore") == "*\n"
