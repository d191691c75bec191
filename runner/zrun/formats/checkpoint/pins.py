"""Pins that protect checkpoints from pruning, stored as one file each in `checkpoint.dir/.zrun/pins`.

A pin names a step and a job, so it still applies if the step is saved again, but not to another run's checkpoint.
"""

import json
import re
from collections.abc import Sequence
from typing import Final

from zrun.core.host.atomic_files import json_bytes
from zrun.core.release import stamp
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.directory import CONTROL, CheckpointInfo, folder_name

_PIN: Final = re.compile(r"step-(\d{6,})\.json")


def pin(directory: StoragePath, checkpoint: CheckpointInfo, at: str) -> None:
    """Pin a checkpoint. `at` is an informational timestamp. Raises OSError."""
    job = checkpoint.manifest.job if checkpoint.manifest else None
    content = json_bytes(stamp({"step": checkpoint.step, "job": job, "at": at}))
    get_storage(directory).write(_pin_path(directory, checkpoint.step), content)


def unpin(directory: StoragePath, step: int) -> bool:
    """Remove a pin and return whether it existed. Raises OSError."""
    return get_storage(directory).remove(_pin_path(directory, step))


def _pin_path(directory: StoragePath, step: int) -> StoragePath:
    return directory / CONTROL / "pins" / f"{folder_name(step)}.json"


def pinned(directory: StoragePath, checkpoints: Sequence[CheckpointInfo]) -> set[int]:
    """Return the pinned steps among `checkpoints`. To be safe, an unreadable pin counts."""
    folder = directory / CONTROL / "pins"
    by_step = {checkpoint.step: checkpoint for checkpoint in checkpoints}
    pinned_steps: set[int] = set()
    for name in get_storage(folder).files(folder):
        match = _PIN.fullmatch(name)
        checkpoint = by_step.get(int(match[1])) if match else None
        if checkpoint is None:
            continue
        job = checkpoint.manifest.job if checkpoint.manifest else None
        if _read_job(folder / name) in {None, job}:  # None: the pin is unreadable, or names no job
            pinned_steps.add(checkpoint.step)
    return pinned_steps


def _read_job(entry: StoragePath) -> str | None:
    try:
        job = json.loads(get_storage(entry).read(entry))["job"]
    except (OSError, ValueError, KeyError, TypeError):
        return None
    return None if job is None else str(job)
