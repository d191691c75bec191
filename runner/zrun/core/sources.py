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

OUTPUT: Final = "output"


def locate(run_dir: Path, rank: int) -> Path:
    return run_dir / "audit" / f"sources-{rank}.json"


def read(record: Path) -> dict[str, str]:
    """A record that is missing or damaged is empty."""
    try:
        return dict(json.loads(read_plain(record)))
    except (OSError, ValueError, TypeError):
        return {}


def digests(files: Iterable[str]) -> dict[str, str]:
    """Missing files are left out: they were temporary, or the script will fail without them."""
    found = {}
    for path in map(Path, files):
        with suppress(OSError):
            if path.is_file():
                found[str(path.absolute())] = hashlib.sha256(path.read_bytes()).hexdigest()
    return found


def edited(recorded: dict[str, str], now: dict[str, str]) -> list[str]:
    return [file for file, digest in now.items() if digest != recorded[file]]
