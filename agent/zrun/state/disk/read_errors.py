"""Distinguishes transient read errors from permanent damage to a checkpoint.

Falling back to an older checkpoint invalidates the newer one, so it needs proof of damage. No error of the storage is
such proof, however often it recurs. A missing file is, if it stays missing and other ranks do not see it either.
"""

import errno
from typing import Final

from zrun.core.errors import CheckpointError, StoreError
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.manifest import read_outline

STORE: Final = -1
"""The error number for an object store that still fails after retries."""
RAISED: Final = -2
"""The error number for an exception of a device, or of the script's `load_state_dict`."""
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
