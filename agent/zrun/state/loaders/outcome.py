"""Rates how well a resumed data stream has reached its saved position, and decides whether that is good enough.

The slow alternative to a seek is to read the epoch again from its first batch.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple

REREAD_LIMIT_S: Final = 120.0
"""A doubtful seek is kept if reading the epoch again would take at least this long."""


class Quality(IntEnum):
    """How well a seek has reached the saved position, from the best to the worst."""

    IDLE = 0
    """Another rank reads for this one, as rank 0 does under Accelerate's dispatcher."""
    EXACT = 1
    """The batches after the mark are the same as before."""
    TRUSTED = 2
    """The batches cannot be compared, but the script has chosen a loader that restores itself."""
    DOUBTFUL = 3
    """The stream has reached the position, but with other batches than before, or with ones that cannot be compared."""
    FAILED = 4
    """There was no mark, or the stream has raised, ended or left its epoch."""


class SeekOutcome(NamedTuple):
    """The result of one loader's seek."""

    quality: int
    """A value of Quality."""
    reason: str = ""
    read_s: float = 0.0
    """How long it would take to read the epoch again instead."""
    has_position: bool = True
    """False if the stream need not be read again, as resampling.py explains."""


def combine(outcomes: Sequence[SeekOutcome]) -> SeekOutcome:
    """Return the worst outcome, with the time of the slowest. Among equally bad ones, prefer one with a reason."""
    worst = max(outcomes, key=lambda outcome: (outcome.quality, bool(outcome.reason)))
    return worst._replace(
        read_s=max(outcome.read_s for outcome in outcomes),
        has_position=any(outcome.has_position for outcome in outcomes),
    )


def keeps_seek(outcome: SeekOutcome, *, strict: bool) -> bool:
    """Whether the ranks continue from their seeks, given their combined `outcome`.

    Otherwise all ranks read the epoch again. If only some did, the others would wait for them in a collective.
    `strict` is the job's `checkpoint.strict`.
    """
    if outcome.quality == Quality.DOUBTFUL:
        return not strict and outcome.read_s >= REREAD_LIMIT_S
    return outcome.quality != Quality.FAILED
