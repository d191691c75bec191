"""Distinguishes transient read errors from permanent damage to a checkpoint.

Falling back to an older checkpoint invalidates the newer one, so it is done only for permanent errors. EIO can be
either. Rank 0 records it in a marker file, and it counts as permanent if the next attempt gets it again. A missing
file counts as permanent if it stays missing and other ranks do not see it either.
"""

import errno
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.errors import CheckpointError, StoreError
from zrun.core.host.atomic_files import json_bytes
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.manifest import CONTROL, read_outline

STORE: Final = -1
"""The error number for an object store that still fails after retries."""
_PERMANENT: Final = (NotADirectoryError, IsADirectoryError)


def transient_errno(error: BaseException) -> int:
    """Return the error number of a possibly transient error, or 0 if the checkpoint itself is at fault."""
    if isinstance(error, StoreError):
        return STORE
    if not isinstance(error, OSError) or isinstance(error, _PERMANENT):
        return 0
    return errno.ENOENT if isinstance(error, FileNotFoundError) else error.errno or errno.EIO


def is_incomplete(checkpoint: StoragePath) -> bool:
    """Whether this rank finds a file missing. Listing the directories refreshes an NFS client's cached lookups."""
    store = get_storage(checkpoint)
    try:
        store.folders(checkpoint.parent)
        files = store.files(checkpoint)
        return any(shard.path not in files for shard in read_outline(checkpoint, tensors=False).files)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    except (CheckpointError, UnicodeDecodeError):
        return True


def record(checkpoint: StoragePath, reason: str) -> None:
    """Record a read error for the next attempt. If this fails, that attempt also treats it as transient."""
    with suppress(OSError):
        get_storage(checkpoint).write(_marker_path(checkpoint), json_bytes({"reason": reason}))


def is_permanent(checkpoint: StoragePath, troubles: set[int]) -> bool:
    """Whether an earlier attempt also failed to read this checkpoint, and the error is EIO."""
    return troubles == {errno.EIO} and get_storage(checkpoint).exists(_marker_path(checkpoint))


def clear(checkpoint: StoragePath) -> None:
    """Remove the marker after a successful read."""
    if isinstance(checkpoint, Path):
        with suppress(OSError):
            get_storage(checkpoint).remove(_marker_path(checkpoint))


def _marker_path(checkpoint: StoragePath) -> StoragePath:
    return checkpoint.parent / CONTROL / "unread" / f"{checkpoint.name}.json"
