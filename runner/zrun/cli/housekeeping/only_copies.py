"""Finds what a run directory may hold the only copy of, so that it is named before it is deleted.

`zrun rm` warns of two things. The first is the job's newest training state: a checkpoint, or a finished *draft*, which
is a snapshot on disk that awaits its commit. The second is the folder `preserved`, with files of the script that zrun
has kept from being lost. `zrun clean` also spares a run if that state is the result of a finished training.

A job that has succeeded has another copy if its script has saved the final weights, and that file stays as it was.
"""

import math
import stat
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from zrun.cli.housekeeping.removal import list_roots
from zrun.client.stored import read_state
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.directory import CONTROL, CheckpointInfo, scan
from zrun.formats.checkpoint.manifest import MANIFEST
from zrun.formats.code_copies import STORE
from zrun.formats.script_saves.ledger import FINAL_WEIGHTS, Ledger

_PRESERVED: Final = "preserved"


@dataclass(frozen=True, slots=True)
class OnlyCopy:
    """zrun's newest checkpoint of a job, or the script's own files that zrun has preserved."""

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
    has_succeeded = read_state(folder) == JobState.SUCCEEDED
    for directory in _checkpoint_directories(folder, deleted):
        for checkpoint in _find_newest(directory):
            if has_succeeded and _has_export(folder, checkpoint.step):
                continue
            copies.append(_measure("checkpoint", directory / checkpoint.path.name, checkpoint.step, deleted))
        for draft, layout in drafts.find_finished(directory):
            copies.append(_measure("checkpoint", directory / draft.folder.name, layout.manifest.step, deleted))
    copies.append(_measure("preserved", folder.root / _PRESERVED, None, deleted))
    return [copy for copy in copies if copy.files]


def find_final_weights(folder: RunFolder, deleted: Collection[Path]) -> OnlyCopy | None:
    """Return the only copy of a finished training, if that is about to be `deleted`. Raises OSError.

    A job may also have failed after its training, as in its evaluation.
    """
    has_succeeded = read_state(folder) == JobState.SUCCEEDED
    for copy in find_only_copies(folder, deleted):
        if copy.step is None or _has_export(folder, copy.step):
            continue
        if has_succeeded or any(map(_ends_training, _find_newest(copy.path.parent))):
            return copy
    return None


def _find_newest(directory: Path) -> list[CheckpointInfo]:
    """Return the checkpoints of the newest step that is complete, or only unreadable. Step 0 holds no training."""
    checkpoints = scan(directory, tensors=False)
    step = max((saved.step for saved in checkpoints if saved.state == "complete" or saved.read_error), default=0)
    return [saved for saved in checkpoints if step and saved.step == step]


def _ends_training(checkpoint: CheckpointInfo) -> bool:
    if (manifest := checkpoint.manifest) is None:
        return False
    total_steps = manifest.fingerprint.get("total_steps") or math.inf
    total_epochs = manifest.fingerprint.get("total_epochs") or math.inf
    return manifest.left_early or manifest.step >= total_steps or manifest.cursor.get("epoch", 0) >= total_epochs


def _has_export(folder: RunFolder, step: int) -> bool:
    """Whether the script has saved weights after `step`, in a file that is unchanged and outside the run."""
    roots = [root.resolve() for root in list_roots(folder)]
    for entry in Ledger(folder.node(""), attempt=0, rank=0).read():  # any node's ledger reads those of all
        if entry["event"] == FINAL_WEIGHTS and entry["after_step"] >= step:
            file = Path(entry["file"])
            with suppress(OSError):
                if file.stat().st_mtime_ns == entry["modified_ns"] and not any(map(file.is_relative_to, roots)):
                    return True
    return False


def _checkpoint_directories(folder: RunFolder, deleted: Collection[Path]) -> list[Path]:
    """Return the checkpoint directories among `deleted`. A resume may have changed `checkpoint.dir`."""
    # Each of these files lies at DIRECTORY/CHECKPOINT/FILE, or at DIRECTORY/DRAFT/FILE.
    files = (path for path in deleted if path.name == MANIFEST or drafts.has_draft_name(path.parent))
    of_run = (path for path in files if STORE not in path.parts[len(folder.root.parts) - 1 :])
    relative = (path.relative_to(folder.root) for path in of_run)
    # Ignore what lies in zrun's own records (CONTROL, which is `.zrun`), or among the preserved files.
    in_use = (path for path in relative if {CONTROL, _PRESERVED}.isdisjoint(path.parts))
    return sorted({folder.root / path.parent.parent for path in in_use})


def _measure(
    kind: Literal["checkpoint", "preserved"], root: Path, step: int | None, deleted: Collection[Path]
) -> OnlyCopy:
    entries = (path.lstat() for path in deleted if path.is_relative_to(root))
    sizes = [entry.st_size for entry in entries if stat.S_ISREG(entry.st_mode)]
    return OnlyCopy(kind, root, step, len(sizes), sum(sizes))
