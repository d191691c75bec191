"""Atomic and durable writes of small files: even after a crash, readers see the old or the new content."""

import contextlib
import errno
import json
import os
from pathlib import Path
from typing import Any, Final

NO_RENAMES: Final = {errno.EOPNOTSUPP, errno.ENOSYS}
"""Errors from file systems that cannot rename a file, such as Mountpoint for S3."""


def write_bytes(path: Path, data: bytes, *, mode: int = 0o600, durable: bool = True) -> None:
    """Replace a file atomically. Raises OSError, and then leaves no temporary file.

    Without `durable`, the call does not wait for the disk, and the file survives only a crash of the process.
    """
    temporary = path.with_name(f".{path.name}.{os.urandom(4).hex()}.tmp")
    _write_new(temporary, data, mode, durable=durable)
    try:
        temporary.replace(path)
    except BaseException as error:
        with contextlib.suppress(OSError):
            temporary.unlink()
        lacks_renames = isinstance(error, OSError) and error.errno in NO_RENAMES
        if not lacks_renames:
            raise
        _write_object(path, data, mode)
    if durable:
        fsync_folder(path.parent)


def _write_object(path: Path, data: bytes, mode: int) -> None:
    """Overwrite the file in place, on a mounted bucket that cannot rename.

    The bucket shows the new content only once the file is closed. A kill closes it too, perhaps empty.
    """
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    _write_and_close(handle, data)


def write_json(path: Path, value: Any, *, mode: int = 0o600) -> None:
    """As `write_bytes`, with the value as indented JSON."""
    write_bytes(path, json_bytes(value), mode=mode)


def json_bytes(value: Any) -> bytes:
    """Encode as indented JSON. Lone surrogates are escaped."""
    return (json.dumps(value, indent=2, ensure_ascii=False, default=str) + "\n").encode("utf-8", "backslashreplace")


def create_exclusive(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Create a new file durably, such as an access token. Raises FileExistsError or another OSError.

    The file is linked into place once complete, so neither a full disk nor a kill leaves an empty one.
    """
    if os.path.lexists(path):  # check before writing, since the disk may be full
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))

    temporary = path.with_name(f".{path.name}.{os.urandom(4).hex()}.tmp")
    try:
        _write_new(temporary, data, mode)
        try:
            os.link(temporary, path)
        except FileExistsError:
            # With one link, the name is another process's file. With two, our link was made: NFS has lost the reply,
            # and its retry has found the name taken.
            if temporary.stat().st_nlink == 1:
                raise
        except OSError:
            # File systems without hard links answer with various errors, rclone even with EIO. The creation is still
            # exclusive then, but a kill can leave the file incomplete.
            if not _is_linked(temporary):
                _write_new(path, data, mode)
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()

    fsync_folder(path.parent)


def _is_linked(path: Path) -> bool:
    """Whether a link to the file was made, although the file server has not confirmed it."""
    with contextlib.suppress(OSError):
        return path.stat().st_nlink > 1
    return False


def _write_new(path: Path, data: bytes, mode: int, *, durable: bool = True) -> None:
    """Create a file, and remove it if the write fails."""
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    try:
        _write_and_close(handle, data, durable=durable)
    except BaseException:
        with contextlib.suppress(OSError):
            path.unlink()
        raise


def _write_and_close(handle: int, data: bytes, *, durable: bool = True) -> None:
    with os.fdopen(handle, "wb") as file:
        file.write(data)
        if durable:
            file.flush()
            os.fsync(file.fileno())


def fsync_folder(folder: Path) -> None:
    """Make the directory's entries durable, if the file system supports it."""
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(handle)
    except OSError:
        pass  # some network file systems reject fsync on directories; the rename is still atomic
    finally:
        os.close(handle)
