"""Decides which candidate value of the script's resume option an attempt tries. Pure.

Say that the script has `--resume`, and zrun cannot tell whether that expects the checkpoint's file or its folder. Each
is then a candidate.

A round tries each value in turn, and then its first one again, since that may have failed by chance. It begins with the
value that has worked last. If its last try fails too, the job ends, and the user's next launch begins a new round.
"""

from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple


class TryOutcome(Enum):
    """How an attempt went that was given a value."""

    TRAINED = auto()
    REFUSED = auto()
    """The script raised or exited before its first step, or trained without reading the checkpoint."""
    DIED = auto()
    """The attempt crashed or hung before its first step.

    The first time, that is more likely a fault than a wrong value.
    """
    STOPPED = auto()
    """The attempt ended for another reason, such as a preemption, which says nothing about the value."""


class Try(NamedTuple):
    value: int
    """An index into the candidates."""
    last: bool
    """This try is the last of its round."""


def next_try(outcomes: Iterable[TryOutcome], count: int) -> Try:
    """Return this attempt's try.

    `outcomes` are those of the earlier attempts, oldest first, and `count` is the number of candidates.
    """
    round_start = 0
    failed_tries = 0
    has_died_once = False
    for outcome in outcomes:
        if outcome is TryOutcome.TRAINED:
            # This value works, so a new round begins with it.
            round_start = round_start + failed_tries
            failed_tries = 0
            has_died_once = False
        elif outcome is TryOutcome.REFUSED or (outcome is TryOutcome.DIED and has_died_once):
            # A round has `count + 1` tries. With three values that all fail, it tries 0, 1, 2 and 0.
            failed_tries = (failed_tries + 1) % (count + 1)
            has_died_once = False
        else:
            # After a stop or a first death, the same value is tried again.
            has_died_once |= outcome is TryOutcome.DIED
    return Try((round_start + failed_tries) % count, last=failed_tries == count)
