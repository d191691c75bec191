"""The record of the files that define a training. A rank writes it, and the next attempt or launch compares it.

It is a JSON object from absolute paths to digests. The value OUTPUT marks the folder that the training writes to.
"""

import hashlib
import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.host.private_files import read_plain
from zrun.core.release import without_stamp

OUTPUT: Final = "output"


def locate(run_dir: Path, rank: int) -> Path:
    return run_dir / "audit" / f"sources-{rank}.json"


def read(record: Path) -> dict[str, str]:
    """Return the recorded digests by path, or none if the record is missing or damaged."""
    try:
        return without_stamp(dict(json.loads(read_plain(record))))
    except (OSError, ValueError, TypeError):
        return {}


def hash_files(files: Iterable[str]) -> dict[str, str]:
    """Hash the files. Missing ones are left out: they were temporary, or the script will fail without them."""
    by_path = {}
    for path in map(Path, files):
        with suppress(OSError):
            if path.is_file():
                by_path[str(path.absolute())] = hashlib.sha256(path.read_bytes()).hexdigest()
    return by_path


def find_edited_files(recorded: dict[str, str], now: dict[str, str]) -> list[str]:
    return [file for file, digest in now.items() if digest != recorded[file]]
