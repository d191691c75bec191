"""Keeps the runs inside `checkpoint.dir` if their default place would end with the container.

A checkpoint alone does not say which call of Trainer or Lightning it belongs to. That is in the run directory, with the
record of the script's own saves. So a replacement container needs the whole run.
"""

import fcntl
from pathlib import Path

from zrun.client.stored import read_spec, read_state
from zrun.core.errors import UsageError
from zrun.core.host import locks
from zrun.core.host.file_system import ends_with_container
from zrun.core.host.probe_files import named_probe
from zrun.core.host.procfs import list_or_empty
from zrun.core.host.shared_files import make_shared_folder
from zrun.core.host.trust import describe_foreign_ownership
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.core.storage import reads
from zrun.core.storage.path import parse_location
from zrun.formats.checkpoint.directory import CONTROL
from zrun.spec.job import JobSpec


def choose_folder(default: Path, spec: JobSpec, resume: str | None) -> Path | None:
    """Return the parent of the run directories inside `checkpoint.dir`, or None if they stay in `default`.

    `resume` is the id from `--resume=JOB`, if any.
    """
    directory = parse_location(spec.checkpoint.dir)
    if not (isinstance(directory, Path) and directory.is_absolute()):
        return None
    if spec.observe or spec.checkpoint.resume == "never":
        return None
    if not ends_with_container(default) or ends_with_container(directory):
        return None
    if _has_run_to_continue(default, directory, resume):
        return None
    folder = directory / CONTROL / "runs"
    return folder if _can_hold_runs(folder) else None


def is_on_volume(runs_dir: Path) -> bool:
    """Whether `choose_folder` has chosen this folder."""
    return runs_dir.parent.name == CONTROL


def _has_run_to_continue(runs_dir: Path, directory: Path, resume: str | None) -> bool:
    """Whether a container that is still in use has begun the run in the default place, as older releases did."""
    for folder in map(RunFolder, list_or_empty(runs_dir)):
        spec = read_spec(folder)
        # The launches below a command save in subfolders.
        saves_there = Path(spec["checkpoint"]["dir"]).is_relative_to(directory)
        if spec["name"] and (folder.job == resume or (saves_there and read_state(folder) != JobState.SUCCEEDED)):
            return True
    return False


def _can_hold_runs(folder: Path) -> bool:
    """Try whether the place has locks and keeps a token private, which a mounted bucket or an SMB share may not."""
    try:
        make_shared_folder(folder.parent)
        with named_probe(folder if reads.is_folder(folder) else folder.parent) as (handle, path):
            locks.lock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB, folder)
            is_private = not path.stat().st_mode & 0o077
    except (OSError, UsageError):
        return False
    # Another user's run cannot be continued in place, but can be adopted from its checkpoints.
    return is_private and not any(
        describe_foreign_ownership(run) for run in list_or_empty(folder) if reads.is_folder(run)
    )
