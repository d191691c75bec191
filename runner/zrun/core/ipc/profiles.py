"""How an agent asks a rank for a profile, and the files in the spool directory with which the rank answers."""

from pathlib import Path
from typing import Final

MAX_STEPS: Final = 100
_STEPS_BITS: Final = 16


def pack_request(serial: int, steps: int) -> int:
    """Return the value of heartbeat.PROFILE_ASKED. `serial` counts from 1, and the value 0 withdraws a request."""
    return serial << _STEPS_BITS | steps


def steps_of(request: int) -> int:
    return request % (1 << _STEPS_BITS)


def answer_path(spool_dir: Path, rank: int) -> Path:
    """A JSON object with `request` and `state`: recording, done with `steps` and `seconds`, or refused or failed.

    `why` explains the last two, and a recording that has ended early.
    """
    return spool_dir / f"rank-{rank}.profile"


def trace_path(spool_dir: Path, rank: int) -> Path:
    return spool_dir / f"rank-{rank}.trace"
