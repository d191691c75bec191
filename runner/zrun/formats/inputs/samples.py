"""Takes *samples* of the files that a job's command names, from which a later launch learns that data was replaced.

A file's *key* is a digest of its name in the command, which may hold a secret.
"""

import hashlib
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.storage import reads

_CODE_SUFFIXES: Final = (".py", ".sh", ".yaml", ".yml", ".toml", ".gin")
"""The rules for edits cover these files."""
_BLOCK_BYTES: Final = 1 << 16
_BLOCKS: Final = 16


def find_paths(arguments: Iterable[str], workdir: Path) -> dict[str, Path]:
    """Return by their keys the paths that the arguments may name, as in `a.bin`, `--data=a.bin` or `@a.txt`."""
    names = (argument.rpartition("=")[2].removeprefix("@") for argument in arguments)
    return {
        hashlib.sha256(os.fsencode(name)).hexdigest()[:16]: Path(os.path.normpath(workdir / name))
        for name in names
        if name and not name.endswith(_CODE_SUFFIXES)
    }


def take_sample(path: Path, size: int | None = None) -> str | None:
    """Return "SIZE:DIGEST" for a readable regular file, or for its first `size` bytes. It reads at most 1 MiB."""
    with suppress(OSError, ValueError):
        if not reads.is_file(path):
            return None
        with path.open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size if size is None else size
            length = min(size, _BLOCK_BYTES)
            starts = sorted({(size - length) * index // (_BLOCKS - 1) for index in range(_BLOCKS)})
            blocks = b"".join(os.pread(file.fileno(), length, start) for start in starts)
        return f"{size}:{hashlib.sha256(blocks).hexdigest()[:16]}"
    return None


def size_of(sample: str) -> int:
    return int(sample.partition(":")[0])
