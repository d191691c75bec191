"""Finds what a run directory may hold the only copy of, so that it is named before it is deleted.

`zrun rm` warns of two things. The first is the newest training state of a job that has not succeeded: a checkpoint, or
a finished *draft*, which is a snapshot on disk that awaits its commit. The second is the folder `preserved`, with files
of the script that zrun has kept from being lost.
"""

import stat
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from zrun.client.stored import read_state
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.directory import CONTROL, newest_complete, scan
from zrun.formats.checkpoint.manifest import MANIFEST

_PRESERVED: Final = "preserved"


@dataclass(frozen=True, slots=True)
class OnlyCopy:
    """zrun's newest checkpoint of a job that has not succeeded, or the script's own files that zrun has preserved."""

    kind: Literal["checkpoint", "preserved"]
    path: Path
    step: int | None
    files: int
    bytes: int


def find_only_copies(folder: RunFolder, deleted: Collection[Path]) -> list[OnlyCopy]:
    """Look among the paths that are about to be `deleted`. Raises OSError.

    Pinned checkpoints and the targets of symbolic links are not among them, and so get no warning.
    """
    copies = []
    if read_state(folder) != JobState.SUCCEEDED:
        for directory in _checkpoint_directories(folder, deleted):
            step = newest_complete(directory)
            if step:  # step 0 holds no training
                names = [saved.path.name for saved in scan(directory, tensors=False) if saved.step == step]
                copies += [_measure("checkpoint", directory / name, step, deleted) for name in names]
            for draft, layout in drafts.find_finished(directory):
                copies.append(_measure("checkpoint", directory / draft.folder.name, layout.manifest.step, deleted))
    copies.append(_measure("preserved", folder.root / _PRESERVED, None, deleted))
    return [copy for copy in copies if copy.files]


def _checkpoint_directories(folder: RunFolder, deleted: Collection[Path]) -> list[Path]:
    """Return the checkpoint directories among `deleted`. A resume may have changed `checkpoint.dir`."""
    # Each of these files lies at DIRECTORY/CHECKPOINT/FILE, or at DIRECTORY/DRAFT/FILE.
    files = (path for path in deleted if path.name == MANIFEST or drafts.has_draft_name(path.parent))
    relative = (path.relative_to(folder.root) for path in files)
    # Ignore what lies in zrun's own records (CONTROL, which is `.zrun`), or among the preserved files.
    in_use = (path for path in relative if {CONTROL, _PRESERVED}.isdisjoint(path.parts))
    return sorted({folder.root / path.parent.parent for path in in_use})


def _measure(
    kind: Literal["checkpoint", "preserved"], root: Path, step: int | None, deleted: Collection[Path]
) -> OnlyCopy:
    entries = (path.lstat() for path in deleted if path.is_relative_to(root))
    sizes = [entry.st_size for entry in entries if stat.S_ISREG(entry.st_mode)]
    return OnlyCopy(kind, root, step, len(sizes), sum(sizes))
