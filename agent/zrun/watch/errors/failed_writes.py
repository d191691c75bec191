"""Finds out whether a write of the script has failed for lack of space. Only an errno or a probe can say that.

torch and NumPy report a failed write without its errno, so their messages may as well mean unreachable storage.

A *probe* settles that: it writes a temporary file beside the one that has failed, and looks at its own errno.
"""

import errno
import os
import re
import resource
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.outage import Outage
from zrun.core.errors import message_of
from zrun.core.host.probe_files import unnamed_probe

PROBE_BYTES: Final = 64 << 20
"""A failed write may have freed its last blocks, or its whole file, so one byte would often fit."""
_PROBE_BLOCK: Final = 1 << 20
_PROBE_WITHIN_S: Final = 10.0
_NO_SPACE: Final = re.compile(r"\[errno (28|122)\]|no space left|disk quota", re.IGNORECASE)
"""ENOSPC and EDQUOT, of which native code passes on only the text."""
_WITHOUT_ERRNO: Final = re.compile(
    r"unexpected pos \d+ vs|pytorchstreamwriter failed writing|iostream error|\d+ requested and \d+ written",
    re.IGNORECASE,
)
"""How torch and NumPy report a failed write."""
_SHARED_MEMORY: Final = re.compile(r"</torch_|shared memory", re.IGNORECASE)
"""A full /dev/shm gives ENOSPC too, but is not a full disk."""
_CACHE_ATTRIBUTE: Final = "_zrun_failed_write"
"""The attribute of an exception in which `find_failed_write` caches its result."""
_REMEMBERED_FOLDERS: Final = 16
_written_folders: dict[str, None] = {}
"""An ordered set, with the most recently used folder last."""


@dataclass(frozen=True, slots=True)
class FailedWrite:
    file: Path | None
    is_full: bool
    """An errno or a probe beside the file has shown a lack of space."""


def remember_folder(folder: Path) -> None:
    """Note where the script writes, because the error of a write to an open file names no path."""
    _written_folders.pop(str(folder), None)
    _written_folders[str(folder)] = None
    for name in list(_written_folders)[:-_REMEMBERED_FOLDERS]:
        _written_folders.pop(name, None)


def find_failed_write(errors: Sequence[BaseException], target: object = None) -> FailedWrite | None:
    """Return the failed write in a chain of exceptions, if a lack of space may be its cause.

    `target` is the path that the script was writing, if the caller knows it. The result is cached on the exception,
    for later calls without a `target`.
    """
    for error in errors:
        if target is None and _CACHE_ATTRIBUTE in vars(error):
            return FailedWrite(*vars(error)[_CACHE_ATTRIBUTE])

    # Prefer an error that says that the disk is full. One without an errno needs the probe below.
    suspects = [error for error in errors if _reports_full_disk(message_of(error))]
    is_full = bool(suspects)
    if not is_full:
        suspects = [error for error in errors if _WITHOUT_ERRNO.search(message_of(error))]
    if not suspects:
        return None

    file = _find_file(suspects, target)
    if not is_full and file is not None:
        if _has_reached_size_limit(file):
            return None
        is_full = lacks_space(file.parent)
    vars(suspects[0])[_CACHE_ATTRIBUTE] = (file, is_full)  # plain values, because the script may pickle its error
    return FailedWrite(file, is_full)


def _reports_full_disk(message: str) -> bool:
    return bool(_NO_SPACE.search(message)) and not _SHARED_MEMORY.search(message)


def describe(errors: Sequence[BaseException]) -> dict[str, Any]:
    """Return the fields that a failed write adds to an error report.

    They depend on what is known:

        the disk is full, and the file is known   the file
        it is full, or there is another errno     the folders in which the script has lately written
        the cause is unknown                      those folders and WRITE_FAILED; with a known file, also an outage
    """
    try:
        write = find_failed_write(errors)
    except Exception:  # an exception's own code may fail, and must not cost the report
        return {}
    if write is None:
        return {}
    if write.file is not None and write.is_full:
        return {"file_without_space": str(write.file)}

    fields: dict[str, Any] = {"written_folders": list(_written_folders)}
    # An errno names the cause by itself, so the report needs no code for an unexplained failure.
    if write.is_full or any(isinstance(error, OSError) and error.errno for error in errors):
        return fields
    fields["code"] = ErrorCode.WRITE_FAILED
    if write.file is not None:
        # The probe beside the file has shown no lack of space, so the storage is taken to be unreachable.
        fields["outage"] = Outage.STORAGE
    return fields


def lacks_space(folder: Path, size: int = PROBE_BYTES) -> bool:
    """Return whether a probe of `size` bytes fails for lack of space. Another error, or no answer, proves nothing."""
    refused = threading.Event()

    def probe() -> None:
        try:
            _write_probe(nearest_existing(folder), size)
        except OSError as error:
            if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                refused.set()

    # Unreachable storage can block the write forever.
    thread = threading.Thread(target=probe, name="zrun-space-probe", daemon=True)
    thread.start()
    thread.join(_PROBE_WITHIN_S)
    return refused.is_set()


def nearest_existing(path: Path) -> Path:
    """Return the path, or else its nearest parent that exists. Raises OSError."""
    absolute = path.absolute()
    return next(place for place in (absolute, *absolute.parents) if place.exists())


def _write_probe(folder: Path, size: int) -> None:
    block = os.urandom(min(size, _PROBE_BLOCK))  # zeros would take no space on a file system that compresses
    with unnamed_probe(folder) as handle, os.fdopen(handle, "wb", closefd=False) as file:
        for _ in range(0, size, _PROBE_BLOCK):
            file.write(block)
        file.flush()
        os.fsync(file.fileno())  # NFS reports a full disk only now


def _find_file(errors: Sequence[BaseException], target: object) -> Path | None:
    """Return the file whose write has failed, if it is known.

    A writer may stage its file elsewhere, so the error's own file comes first.
    """
    names: list[object] = []
    for error in errors:
        if isinstance(error, OSError):
            names += [error.filename2, error.filename]  # a failed copy or move names its source first
    for name in (*names, target):
        if isinstance(name, str | bytes | os.PathLike):
            return Path(os.path.realpath(os.fsdecode(name)))
    return None


def _has_reached_size_limit(file: Path) -> bool:
    """Return whether the file is as large as `ulimit -f` allows. No wait and no deletion helps against that."""
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    with suppress(OSError):
        return limit != resource.RLIM_INFINITY and file.stat().st_size >= limit
    return False
