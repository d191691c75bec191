"""Where frozen tensors are stored once for all checkpoints that omit them, and when that folder may be deleted.

When most of a model is frozen, as with LoRA, writing it into every checkpoint would waste time and space. So
checkpoints keep only the digests of those tensors, and share one copy in `.zrun/frozen`, the *store*.
"""

import shutil
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.deletion import Occasion, SavedState, find_reason_to_keep
from zrun.formats.checkpoint.directory import CONTROL, scan
from zrun.formats.checkpoint.drafts import find_finished

FOLDER: Final = "frozen"
"""The store's name in CONTROL, which is the folder `.zrun` in the checkpoint directory."""


def store_in(directory: StoragePath) -> Path | None:
    """Return the store of a checkpoint directory. A directory in a bucket, such as one on S3, has none."""
    return directory / CONTROL / FOLDER if isinstance(directory, Path) else None


def store_of(checkpoint: StoragePath) -> Path | None:
    """Return the store that a checkpoint refers to, even after it was moved aside into the control folder."""
    directory = checkpoint.parent
    # A checkpoint is at DIRECTORY/NAME, or after a move at a path such as DIRECTORY/.zrun/leftovers/NAME.
    was_moved = directory.parent.name == CONTROL
    return store_in(directory.parent.parent if was_moved else directory)


def find_unused(directory: StoragePath) -> Path | None:
    """Return the store if it exists and no checkpoint may need it. Raises OSError."""
    store = store_in(directory)
    if store is None or not reads.is_folder(store):
        return None

    # Checkpoints that were moved aside lie in the other folders of `.zrun`, and may need the store too.
    # Those in "trash" are already being deleted.
    moved_aside = [folder for folder in store.parent.iterdir() if folder.name != "trash"]
    checkpoints = [checkpoint for place in (directory, *moved_aside) for checkpoint in scan(place, tensors=False)]
    manifests = [checkpoint.manifest for checkpoint in checkpoints if checkpoint.manifest is not None]
    # So may a draft: a snapshot that is written, but not yet committed. It has a receipt for each rank's file.
    receipts = [receipt for draft, layout in find_finished(directory) for receipt in draft.receipts(layout).values()]
    is_needed_by_draft = any(receipt.omitted.bytes for receipt in receipts)

    # Keep the store if anything refers to it, or if a checkpoint is unreadable and so might.
    state = SavedState(
        is_readable=all(checkpoint.read_error is None for checkpoint in checkpoints),
        is_referred_to=is_needed_by_draft or any(manifest.omitted is not None for manifest in manifests),
    )
    if find_reason_to_keep(state, Occasion.SHARED_PART):
        return None
    return store


def remove_unused(directory: StoragePath) -> int:
    """Delete the store unless a checkpoint may need it, and return the bytes freed. Raises OSError."""
    store = find_unused(directory)
    if store is None:
        return 0
    size = sum(file.stat().st_size for file in reads.glob(store, "*.safetensors"))
    shutil.rmtree(store, ignore_errors=True)
    return size
