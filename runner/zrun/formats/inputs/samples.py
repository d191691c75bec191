"""The records of the files that a job's command names, from which a later launch learns that data has been replaced.

They lie in RUN/audit/named-files. A file's KEY is a digest of its name in the command, which may hold a secret.

    launch.json   the `samples` of the files by their keys, and the `container`, at the latest launch
    KEY.read      the `sample` of the file when a rank first opened it for reading after that launch
    KEY.written   a rank has opened the file for writing, or has renamed another one to it
"""

import hashlib
import json
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.host import atomic_files
from zrun.core.host.private_files import make_folder, read_plain
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads

LAUNCH: Final = "launch.json"
READ: Final = ".read"
WRITTEN: Final = ".written"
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


def locate(run: RunFolder) -> Path:
    return run.resume_audit_dir / "named-files"


def read(run: RunFolder, name: str) -> dict[str, Any]:
    """Return an empty record in the place of a missing or damaged one."""
    try:
        return dict(json.loads(read_plain(locate(run) / name)))
    except (OSError, ValueError, TypeError):
        return {}


def write(run: RunFolder, name: str, **fields: Any) -> None:
    with suppress(OSError):  # a full disk is reported by whatever needs it more
        make_folder(locate(run))
        atomic_files.write_bytes(locate(run) / name, json.dumps(stamp(fields)).encode(), durable=False)
