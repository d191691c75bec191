"""Stores the bytes of the modules that the job has imported, in the run directory and readable by their owner alone.

Each copy is named by its digest, so all nodes share it, and a damaged one is recognized. Each record has a folder of
its own, which is named after the record's `requested` attempt.
"""

import shutil
from functools import partial
from pathlib import Path
from typing import Final

from zrun.core.host import atomic_files, trust
from zrun.core.storage import reads
from zrun.restart.edits.versions import digest_of

PREFIX: Final = "modules-"


def locate(run_dir: Path, requested: int) -> Path:
    return run_dir / f"{PREFIX}{requested}"


def store(folder: Path, digest: str, content: bytes) -> None:
    """Raises OSError."""
    if not (folder / digest).exists():
        folder.mkdir(mode=0o700, exist_ok=True)
        atomic_files.write_bytes(folder / digest, content, durable=False)


def load(folder: Path, digest: str) -> bytes | None:
    """Return the content that has this digest, or None if there is no sound copy of it."""
    try:
        content = reads.retry(partial(trust.read_own, folder / digest))
    except OSError:
        return None
    return content if digest_of(content) == digest else None


def remove_before(run_dir: Path, requested: int) -> None:
    """Delete the copies of the records that are older than that of the attempt `requested`."""
    for folder in run_dir.glob(f"{PREFIX}*"):
        number = folder.name.removeprefix(PREFIX)
        if number.isdecimal() and int(number) < requested:
            shutil.rmtree(folder, ignore_errors=True)
