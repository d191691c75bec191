"""Takes *samples* of files, which show whether data was replaced, however large it is.

A named file's *key* is a digest of its name in the command, which may hold a secret.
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
BLOCKS: Final = 16
FEW_BLOCKS: Final = 4
"""For a file that no argument names. A job may read many, from slow storage."""


def find_paths(arguments: Iterable[str], workdir: Path) -> dict[str, Path]:
    """Return by their keys the paths that the arguments may name, as in `a.bin`, `--data=a.bin` or `@a.txt`."""
    names = (argument.rpartition("=")[2].removeprefix("@") for argument in arguments)
    return {
        hashlib.sha256(os.fsencode(name)).hexdigest()[:16]: Path(os.path.normpath(workdir / name))
        for name in names
        if name and not name.endswith(_CODE_SUFFIXES)
    }


def take_sample(path: Path, size: int | None = None) -> str | None:
    """Like `read_sample`, but return None unless it is a readable regular file."""
    with suppress(OSError, ValueError):
        if reads.is_file(path):
            return read_sample(path, path.stat().st_size if size is None else size, BLOCKS)
    return None


def read_sample(path: Path, size: int, blocks: int) -> str:
    """Return "SIZE:DIGEST" for blocks that are spread over the file's first `size` bytes. Raises OSError."""
    length = min(size, _BLOCK_BYTES)
    starts = sorted({(size - length) * index // (blocks - 1) for index in range(blocks)})
    with path.open("rb", buffering=0) as file:
        content = b"".join(os.pread(file.fileno(), length, start) for start in starts)
    return f"{size}:{hashlib.sha256(content).hexdigest()[:16]}"


def size_of(sample: str) -> int:
    return int(sample.partition(":")[0])
