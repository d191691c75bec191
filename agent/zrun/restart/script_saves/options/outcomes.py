"""Reads from the ledger how the attempts went in which zrun set the resume option."""

from collections import defaultdict
from typing import Final

from zrun.core import env
from zrun.core.errors import OptionConflict
from zrun.core.states import FaultClass
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves import own_errors
from zrun.restart.script_saves.option_tries import TryOutcome

FILLED: Final = "option"
"""A ledger event: zrun has filled in the option for the save of `saved_step`. `cause` is why that attempt began."""
FAILED: Final = "option-failed"
"""A ledger event: the script has not resumed with that value, which may be the `last` of its round.

If the error shows no connection to the value, `place` identifies the lines that have raised it. If it names another
option, that is the `conflict`.
"""


def of_earlier_tries(entries: list[Entry], current_attempt: int) -> list[TryOutcome]:
    """Return one outcome for each such attempt, oldest first."""
    tries = {entry["attempt"]: entry for entry in entries if entry["event"] == FILLED}
    causes = {attempt: entry["cause"] for attempt, entry in tries.items()}
    causes[current_attempt] = env.get(env.RESTART_CAUSE)
    entries_by_attempt = defaultdict(list)
    for entry in entries:
        entries_by_attempt[entry["attempt"]].append(entry)
    return [
        _outcome(entries_by_attempt[attempt], entry.get("saved_step"), next_cause=causes.get(attempt + 1, ""))
        for attempt, entry in tries.items()
    ]


def _outcome(entries: list[Entry], saved_step: int | None, *, next_cause: str) -> TryOutcome:
    events = {entry["event"] for entry in entries}
    if FAILED in events:
        is_last = "option-given-up" in events or any(
            entry["event"] == FAILED and entry.get("last") for entry in entries
        )
        return TryOutcome.GAVE_UP if is_last else TryOutcome.REFUSED
    if "ignored" in events:  # the script has started over
        return TryOutcome.GAVE_UP
    # RAISED marks an error that the script raises only once it has got past its set-up.
    if "stepped" in events or own_errors.RAISED in events:
        return TryOutcome.TRAINED
    if saved_step is not None and has_opened(entries, saved_step):
        return TryOutcome.OPENED
    if "set-up-failed" in events and next_cause.endswith(FaultClass.REFUSAL):
        return TryOutcome.FOLDER_SUSPECTED
    return TryOutcome.DIED if next_cause.endswith(("crash", "hang")) else TryOutcome.STOPPED


def has_ended_in_fault(entries: list[Entry], attempt: int) -> bool:
    """Return whether the first try after that attempt, which may be the current one, has followed a fault."""
    causes = (entry["cause"] for entry in entries if entry["event"] == FILLED and entry["attempt"] > attempt)
    cause: str = next(causes, env.get(env.RESTART_CAUSE))
    return cause.startswith("incident") and not cause.endswith(FaultClass.PREEMPTION)


def has_opened(entries: list[Entry], saved_step: int) -> bool:
    """Return whether an attempt with these entries has opened a file of the save of that step, on any rank."""
    return any(entry["event"] in {"resumed", "read"} and entry.get("saved_step") == saved_step for entry in entries)


def places_of_failures(entries: list[Entry]) -> list[set[str]]:
    """Return the ranks' `place` for each attempt whose value has failed, oldest first. A missing one is ""."""
    places_by_attempt = defaultdict(set)
    for entry in entries:
        if entry["event"] == FAILED:
            places_by_attempt[entry["attempt"]].add(entry.get("place", ""))
    return list(places_by_attempt.values())


def last_conflict(entries: list[Entry]) -> OptionConflict | None:
    """Return the `conflict` of the newest failed try, unless the script has trained since, or its round has ended."""
    newest = next((entry for entry in reversed(entries) if entry["event"] in {FAILED, "stepped"}), None)
    return None if newest is None or newest.get("last") else newest.get("conflict")
