"""Decides which candidate value of the script's resume option an attempt tries. Pure.

Say that the script has `--resume`, and zrun cannot tell whether that expects the checkpoint's file or its folder. Each
is then a candidate.

A round tries each value once, beginning with the one that has worked last. If all fail, the job ends, and the user's
next launch begins a new round. The first value comes up again only if something else may have made it fail.
"""

from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple


class TryOutcome(Enum):
    """How an attempt went that was given a value."""

    TRAINED = auto()
    OPENED = auto()
    """The script has opened the checkpoint, but has taken no step."""
    REFUSED = auto()
    """The script raised or exited before its first step, or trained without reading the checkpoint."""
    GAVE_UP = auto()
    """Like REFUSED, and the round has ended with it."""
    FOLDER_SUSPECTED = auto()
    """The script has failed in its set-up, and the next attempt renames its output folder."""
    DIED = auto()
    """The attempt crashed or hung before its first step.

    The first time, that is more likely a fault than a wrong value.
    """
    STOPPED = auto()
    """The attempt ended for another reason, such as a preemption, which says nothing about the value."""


class Try(NamedTuple):
    value: int
    """An index into the candidates."""
    failed: int
    """How many tries of this round have failed before it."""


def next_try(outcomes: Iterable[TryOutcome], count: int) -> Try:
    """Return this attempt's try.

    `outcomes` are those of the earlier attempts, oldest first, and `count` is the number of candidates.
    """
    round_start = 0
    failed_tries = 0
    has_died_once = False
    for outcome in outcomes:
        if outcome in (TryOutcome.TRAINED, TryOutcome.OPENED):
            # This value works, so a new round begins with it.
            round_start = round_start + failed_tries
            failed_tries = 0
            has_died_once = False
        elif outcome is TryOutcome.GAVE_UP:
            failed_tries = 0
            has_died_once = False
        elif outcome is TryOutcome.FOLDER_SUSPECTED and failed_tries == count - 1:
            failed_tries = count  # the folder may have made all values fail, so the rename gets the likeliest
        elif outcome is TryOutcome.REFUSED or (outcome is TryOutcome.DIED and has_died_once):
            # A round that nobody has given up ends after the repeat of its first value.
            failed_tries = (failed_tries + 1) % (count + 1)
            has_died_once = False
        else:
            # After a stop or a first death, the same value is tried again.
            has_died_once |= outcome is TryOutcome.DIED
    return Try((round_start + failed_tries) % count, failed_tries)
