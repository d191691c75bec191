"""Keeps the position in the data for each of a framework's own checkpoints, which do not hold it.

Each rank has a folder in the run directory, so nothing is added to the user's checkpoints. The files only make a resume
faster or more exact. If one is missing or damaged, the resume goes on without it.
"""

import functools
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.host.atomic_files import write_bytes
from zrun.core.host.private_files import make_folder, read_plain
from zrun.core.host.storage_thread import StorageThread
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.state.marks import packing
from zrun.state.resume.managed_state import ManagedTraining
from zrun.watch.rank.context import current_rank

_KEPT: Final = 4
"""How many of its newest positions each rank keeps. A resume from an older checkpoint finds none."""
_storage: Final = functools.cache(StorageThread)
"""Returns the one thread that writes these files, which is created at the first call."""


def _path(managed: ManagedTraining, step: int, rank: int) -> Path | None:
    if not (run := env.get(env.RUN_DIR)):
        return None
    return RunFolder(Path(run)).data_positions(rank) / f"{managed.id}-step-{step}"


def save(managed: ManagedTraining, step: int, position: dict[str, Any]) -> None:
    """Store this rank's position after the framework's `step`. While the storage is stalled, it is dropped."""
    if (path := _path(managed, step, current_rank().rank)) is not None and not _storage().stalled_s:
        with suppress(OSError, CheckpointError):
            text = packing.pack(stamp({"ranks": current_rank().world_size, "position": position}))
            _storage().post(functools.partial(_write, path, text))


def _write(path: Path, text: str) -> None:
    make_folder(path.parent)
    write_bytes(path, text.encode())
    others = sorted(set(path.parent.iterdir()) - {path}, key=lambda file: file.stat().st_mtime_ns, reverse=True)
    for file in others[_KEPT - 1 :]:
        file.unlink()


def load(managed: ManagedTraining, step: int, *, is_resized: bool = False) -> dict[str, Any] | None:
    """Return this rank's position, if every rank has one. Collective.

    If the training `is_resized` to another number of ranks, each gets rank 0's, as from zrun's own state.
    """
    position = _read(_path(managed, step, current_rank().rank), any_world_size=False)
    if position is None and is_resized:
        position = _read(_path(managed, step, 0), any_world_size=True)
    return position if all(managed.gather(position is not None)) else None


def _read(path: Path | None, *, any_world_size: bool) -> dict[str, Any] | None:
    """Return the stored position. Unless `any_world_size`, one from another number of ranks counts as missing."""
    if path is not None:
        with suppress(OSError, ValueError, CheckpointError):
            saved = packing.unpack(reads.retry(functools.partial(read_plain, path)))
            if any_world_size or saved["ranks"] == current_rank().world_size:
                return dict(saved["position"])
    return None
