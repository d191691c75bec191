"""Lists what interrupted saves and deletions have left in a job's checkpoint directory. pruning.py deletes it.

A save is normally written to a `.tmp` folder and then renamed. On storage without renames, it is *written in place*,
under a unique name such as `step-000500.attempt-2`, and is finished once it has a manifest.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint import frozen_store
from zrun.formats.checkpoint.added_files import describe_added, find_added
from zrun.formats.checkpoint.directory import CONTROL, claimed_resume_steps, has_manifest, parse_in_place_name

UNFINISHED: Final = re.compile(r"step-(\d{6,})\.attempt-(\d+)(?:\.\d+)?\.tmp")
"""The name of a checkpoint that is being written, or whose writer died. The groups are its step and attempt."""


@dataclass(frozen=True, slots=True)
class Leftover:
    """The remains of an interrupted save, replacement or deletion. `age_s` is the time since its last change."""

    path: StoragePath
    what: str
    """A description for the user, such as "partly deleted"."""
    bytes: int
    age_s: float


def list_unfinished(directory: StoragePath) -> list[tuple[StoragePath, int, int]]:
    """(folder, step, attempt) of checkpoints that are being written or were never finished."""
    store = get_storage(directory)
    saves: list[tuple[StoragePath, int, int]] = []
    for name in store.folders(directory):
        entry = directory / name
        if in_place_save := parse_in_place_name(name):  # (500, 2) for `step-000500.attempt-2`
            if not has_manifest(entry):
                saves.append((entry, *in_place_save))
        elif match := UNFINISHED.fullmatch(name):
            saves.append((entry, int(match[1]), int(match[2])))
    return saves


def list_leftovers(directory: StoragePath, now_unix: float) -> list[Leftover]:
    """List the leftovers. A save in progress is included, and differs only by its age."""
    # Each attempt records in the directory from which step it has resumed. The keys are the attempts' numbers.
    newest_attempt = max(claimed_resume_steps(directory), default=0)
    remains: list[Leftover] = []
    for entry, _, attempt in list_unfinished(directory):
        attempt_state = "is over" if attempt < newest_attempt else "may be writing it"
        remains.append(_leftover(entry, f"unfinished save of attempt {attempt}, which {attempt_state}", now_unix))

    # These two folders are filled by renames, which an object store does not have.
    if isinstance(directory, Path):
        for name, description in (("leftovers", "moved aside by a later save"), ("trash", "partly deleted")):
            folder = directory / CONTROL / name
            entries = sorted(folder.iterdir()) if reads.is_folder(folder) else []
            remains += [_leftover(entry, description, now_unix) for entry in entries]

    if (frozen_folder := frozen_store.find_unused(directory)) is not None:
        remains.append(_leftover(frozen_folder, "frozen weights that no checkpoint refers to", now_unix))
    return remains


def _leftover(entry: StoragePath, description: str, now_unix: float) -> Leftover:
    size, changed_at = get_storage(entry).total_size_and_mtime(entry)
    # Mention files that zrun has not written, such as one that the user has put there.
    if foreign_names := find_added(entry):
        description = f"{description}, but {describe_added(foreign_names)}"
    return Leftover(entry, description, size, max(0.0, now_unix - changed_at))
