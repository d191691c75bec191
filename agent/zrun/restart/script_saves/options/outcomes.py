"""Reads from the *ledger*, the job's log of saves, how the attempts went in which zrun set the resume option."""

from typing import Final

from zrun.core import env
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves import own_errors
from zrun.restart.script_saves.option_tries import TryOutcome

FILLED: Final = "option"
"""A ledger event: zrun has filled in the option. Its `cause` says why that attempt was started."""
FAILED: Final = "option-failed"
"""A ledger event: the script has not resumed with that value."""


def of_earlier_tries(entries: list[Entry], current_attempt: int) -> list[TryOutcome]:
    """Return one outcome for each such attempt, oldest first."""
    causes_of_tries = {entry["attempt"]: entry["cause"] for entry in entries if entry["event"] == FILLED}
    causes = causes_of_tries | {current_attempt: env.get(env.RESTART_CAUSE)}
    events = {(entry["attempt"], entry["event"]) for entry in entries}
    return [_outcome(attempt, events, next_cause=causes.get(attempt + 1, "")) for attempt in causes_of_tries]


def _outcome(attempt: int, events: set[tuple[int, str]], *, next_cause: str) -> TryOutcome:
    if (attempt, FAILED) in events:
        return TryOutcome.REFUSED
    # RAISED marks an error that the script raises only once it has got past its set-up.
    if (attempt, "stepped") in events or (attempt, own_errors.RAISED) in events:
        return TryOutcome.TRAINED
    return TryOutcome.DIED if next_cause.endswith(("crash", "hang")) else TryOutcome.STOPPED
