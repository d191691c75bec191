"""Converts write errors to CheckpointErrors that give the cause, the path, the free space and a hint."""

import errno
from pathlib import Path
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, StoreError
from zrun.core.host.file_system import free_bytes
from zrun.core.storage.path import StoragePath

_FULL: Final = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
SPACE_HINT: Final = "free up space, lower checkpoint.keep, or point checkpoint.dir at a larger disk"
_LIMIT_HINTS: Final = {
    errno.EDQUOT: "raise the quota, lower checkpoint.keep, or point checkpoint.dir elsewhere",
    errno.EFBIG: "raise the limit on file sizes (ulimit -f), or point checkpoint.dir at a file system that allows more",
}
_VANISHED: Final = ("the file system is gone", "mount it again; saving then resumes automatically")
_NO_ACCESS: Final = ("not allowed to write", "let the job's user write there, or point checkpoint.dir elsewhere")
_CAUSES_AND_HINTS: Final = {
    errno.EROFS: (
        "",
        "check dmesg for a disk error; mount it writable, or move checkpoint.dir",
    ),
    errno.EIO: ("the disk is failing", "check dmesg and the disk's health, and point checkpoint.dir at another one"),
    errno.ESTALE: _VANISHED,
    errno.ENOTCONN: _VANISHED,
    errno.ENODEV: _VANISHED,
    errno.ENXIO: _VANISHED,
    errno.EHOSTDOWN: _VANISHED,
    errno.EACCES: _NO_ACCESS,
    errno.EPERM: _NO_ACCESS,
    errno.ENAMETOOLONG: ("", "give checkpoint.dir a shorter path"),
    errno.ENOTDIR: ("the path is invalid", "a part of the path is a file: move it, or change checkpoint.dir"),
    errno.EMFILE: ("", "raise the limit on open files (ulimit -n)"),
}
"""errno -> (cause, hint). The cause is empty where strerror is clear enough."""


class DiskFullError(CheckpointError):
    """The disk is full, or a quota or file size limit was reached."""

    code = ErrorCode.DISK_FULL
    is_file_limit = False
    """It was the limit on the size of one file."""


def is_full(error: OSError) -> bool:
    """Whether the error is caused by a lack of space."""
    return error.errno in _FULL


def lacks_room(error: BaseException) -> bool:
    """Whether a deletion could help against the error. It cannot against a limit on the size of one file."""
    if isinstance(error, OSError):
        return error.errno in {errno.ENOSPC, errno.EDQUOT}
    return isinstance(error, DiskFullError) and not error.is_file_limit


def explain_error(error: OSError, path: StoragePath) -> CheckpointError:
    """Convert an OSError to a CheckpointError. `path` is used if the error has no file name."""
    if isinstance(error, StoreError):
        return CheckpointError(str(error), hint=error.hint)
    where = error.filename or path
    detail = f"{error.strerror or error} at {where} ({describe_free_space(Path(str(where)))})"
    if is_full(error):
        disk_full = DiskFullError(f"disk full: {detail}", hint=_LIMIT_HINTS.get(error.errno or 0, SPACE_HINT))
        disk_full.is_file_limit = error.errno == errno.EFBIG
        return disk_full
    cause, hint = _CAUSES_AND_HINTS.get(error.errno or 0, ("", ""))
    return CheckpointError(f"cannot write{', ' if cause else ''}{cause}: {detail}", hint=hint)


def make_disk_full_error(directory: StoragePath, needed: int, free: int) -> DiskFullError:
    """Return the error for a lack of space that was detected before writing."""
    # The sizes are in bytes, because a unit that changed between attempts would change the failure's signature.
    return DiskFullError(
        f"disk full: {needed} bytes needed for a checkpoint in {directory}, {free} bytes free", hint=SPACE_HINT
    )


def describe_free_space(path: StoragePath) -> str:
    free = free_bytes(path) if isinstance(path, Path) else -1
    return f"{free} bytes free there" if free >= 0 else "free space unknown"
