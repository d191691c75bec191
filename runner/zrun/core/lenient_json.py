"""Reads JSON that may be missing, cut off by a kill or a full disk, or written by another program."""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any


def parse_object(text: str | bytes) -> dict[str, Any]:
    """Return the JSON object in `text`; {} for anything else."""
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def parse_objects(lines: Iterable[str | bytes]) -> Iterator[dict[str, Any]]:
    """Yield the objects in JSON lines, and skip all other lines."""
    return filter(None, map(parse_object, lines))


def read_json(path: Path) -> dict[str, Any]:
    """Read a JSON object; {} if the file is missing or contains anything else."""
    try:
        return parse_object(path.read_bytes())
    except OSError:
        return {}
