"""Reads one field of a run without building the rest of its file. A launch needs a few of every earlier run.

The results are those of client/stored.py, which does without msgspec so that `zrun status` starts quickly.
"""

from pathlib import Path
from typing import Final

import msgspec

from zrun.core.lenient_json import read_json
from zrun.core.run_dir import RunFolder

_DECODERS: Final = {
    key: msgspec.json.Decoder(msgspec.defstruct("Field", [(key, object, None)]))
    for key in ("name", "state", "attempts")
}


def read_name(folder: RunFolder) -> str:
    """Return the job's name in spec.json; "" if there is none."""
    return _read_text(folder.spec_json, "name")


def read_state(folder: RunFolder) -> str:
    """Return the state in verdict.json; "" if there is none."""
    return _read_text(folder.verdict_file, "state")


def has_attempts(folder: RunFolder) -> bool:
    """Whether verdict.json lists an attempt."""
    attempts = _read(folder.verdict_file, "attempts")
    return isinstance(attempts, list) and any(isinstance(attempt, dict) for attempt in attempts)


def _read_text(path: Path, key: str) -> str:
    value = _read(path, key)
    return value if isinstance(value, str) else ""


def _read(path: Path, key: str) -> object:
    try:
        with path.open("rb", buffering=0) as file:
            return getattr(_DECODERS[key].decode(file.readall().decode()), key)
    except OSError:
        return None
    except (ValueError, RecursionError, msgspec.DecodeError):
        return read_json(path).get(key)  # msgspec refuses NaN and lone surrogates, which Python writes
