"""Recognizes a program's checkpoint by its content, after a copy has given its files other times.

A *digest* has the size and a hash of a few files: the first shard of each of the largest parts, such as the weights and
the optimizer's state. It takes less than 1 MiB of reads, however large the checkpoint is.
"""

import functools
import hashlib
import os
import re
import stat
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final

from zrun.core.host.storage_thread import StorageThread
from zrun.core.storage import reads
from zrun.formats.script_saves.file_types import Kind, kind_of_name
from zrun.restart.script_saves.inventory import WHOLE

Digest = dict[str, str]
"""The size and hash of each sampled file, by its name relative to the checkpoint."""

_MAX_PARTS: Final = 6
_PIECE_BYTES: Final = 1 << 16
_NS: Final = 10**9

_storage: Final = functools.cache(StorageThread)


def take_digest(
    checkpoint: Path, untracked: Callable[[], AbstractContextManager[None]], last_file: str = ""
) -> Digest | None:
    """Return the digest of a new save and its `last_file`, as far as the storage gives it without error or stall.

    Training waits for this, so nothing is tried twice. It is not left to the background, because NFS would keep the
    script from deleting a folder in which zrun has a file open. `untracked` hides a thread's reads from the tracker.
    """
    digest: Digest = {}
    is_over = threading.Event()

    def read() -> None:
        with untracked():
            for name in filter(None, [*_choose_files(checkpoint), last_file]):
                if not is_over.is_set():
                    digest[name] = _hash_file(checkpoint / name)

    with suppress(OSError, RuntimeError):  # the latter if no thread can start
        _storage().call(read)
    is_over.set()
    return dict(digest) or None


def is_copy(checkpoint: Path, digest: Digest | None, recorded_ns: int, present_ns: int) -> bool:
    """Return whether a checkpoint is the recorded one, although a file of the right size has another time.

    Without a digest, as in the records of releases up to 0.9.0, the whole seconds must be equal. Raises OSError.
    """
    if not digest:
        return is_same_second(recorded_ns, present_ns)
    return matches(checkpoint, digest)


def matches(checkpoint: Path, digest: Digest) -> bool:
    """Raises OSError."""
    try:
        return all(_hash_file(checkpoint / name) == value for name, value in digest.items())
    except reads.ABSENT:
        return False


def is_same_second(one_ns: int, other_ns: int) -> bool:
    """Compare two times as exactly as tar and SFTP keep them."""
    return one_ns // _NS == other_ns // _NS


def without_fraction(time_ns: int) -> int:
    return time_ns - time_ns % _NS


def _choose_files(checkpoint: Path) -> list[str]:
    """Return the first shard of each part, largest first. Shards have names that differ only in their numbers.

    The first is rank 0's. Other ranks may still be writing theirs.
    """
    if not reads.is_folder(checkpoint):
        return [WHOLE]
    paths = sorted(Path(folder, name) for folder, _, names in os.walk(checkpoint) for name in names)
    state_paths = [path for path in paths if kind_of_name(path) is Kind.STATE]
    first_shards: dict[str, Path] = {}
    for path in state_paths or paths:
        first_shards.setdefault(re.sub(r"\d+", "", str(path)), path)

    statuses = {path: reads.find_status(path) for path in first_shards.values()}
    sizes = {path: status.st_size for path, status in statuses.items() if status and stat.S_ISREG(status.st_mode)}
    largest = sorted(sizes, key=sizes.__getitem__, reverse=True)[:_MAX_PARTS]
    return [str(path.relative_to(checkpoint)) for path in largest]


def _hash_file(path: Path) -> str:
    """Hash a small file whole, and otherwise its middle and its end.

    The beginning would tell the least: it has the tensors' names, and then often a frozen embedding.
    """
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size <= 2 * _PIECE_BYTES:
            sample = file.read(size)
        else:
            file.seek(size // 2 - _PIECE_BYTES)
            sample = file.read(_PIECE_BYTES)
            file.seek(size - _PIECE_BYTES)
            sample += file.read(_PIECE_BYTES)
    return f"{size}:{hashlib.sha256(sample).hexdigest()[:16]}"
