"""Digests the files and folders that a launch names. The functions `of_file` and `of_folder` raise OSError.

To resume a run, zrun must recognize a repeated launch. But a temporary settings file has another name each time, so
reading.py compares what is in it. `without_ports` masks the network ports in a text, which may differ too.

`is_being_written` recognizes a file whose content is still changing, and so identifies nothing.
"""

import hashlib
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from zrun.core.host import procfs
from zrun.core.storage import reads
from zrun.spec.identity.values import digest

_MAX_TEXT_BYTES: Final = 1 << 20
_BLOCK_BYTES: Final = 1 << 18
_MOST_BLOCKS: Final = 256
"""About this many evenly spread blocks are read of a huge file, such as a model. A change between them is missed."""
_MOST_FILES: Final = 200
"""Only this many files of a folder count, because it may hold a whole dataset. A change in the others is missed."""


def of_file(path: Path, without_ports: Callable[[str], str]) -> str:
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size <= _MAX_TEXT_BYTES:
            return digest(without_ports(file.read().decode("latin-1")))

        hashed = hashlib.sha256()
        for start in range(0, size, max(_BLOCK_BYTES, size // _MOST_BLOCKS)):
            hashed.update(os.pread(file.fileno(), _BLOCK_BYTES, start))
    return digest([size, hashed.hexdigest()])


def of_folder(path: Path, without_ports: Callable[[str], str]) -> str:
    """Digest the names and sizes of the first files, and the contents of the small ones."""
    entries: list[tuple[str, int | str]] = []
    for file in islice(_files_below(path), _MOST_FILES):
        size = file.stat().st_size
        entries.append((str(file.relative_to(path)), size if size > _BLOCK_BYTES else of_file(file, without_ports)))
    return digest(entries)


def _files_below(top: Path) -> Iterator[Path]:
    for parent, folders, names in os.walk(top):
        folders.sort()
        yield from filter(reads.is_file, (Path(parent, name) for name in sorted(names)))


def is_being_written(path: Path) -> bool:
    """Whether a process on this machine has the file open for writing only, as `tee` has a log."""
    target = os.path.realpath(path)
    for process in procfs.list_or_empty(procfs.PROC):
        if not process.name.isdecimal():
            continue
        for link in procfs.list_or_empty(process / "fd"):
            with suppress(OSError):  # it has been closed meanwhile
                # The mode of such a link shows how the file was opened.
                if str(link.readlink()) == target and not link.lstat().st_mode & stat.S_IRUSR:
                    return True
    return False
