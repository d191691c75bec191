"""Puts back the checkpoints that a Shield (shield.py) has *held*: kept outside the program's folder during a save.

Say that zrun asks for a save, called a *forced* save, and the program deletes `checkpoint-100` to make room for it.
The Shield holds that checkpoint until the new one is complete. In the program's other calls, it holds the results of
forced saves, the *extra saves*, to hide them from the program's rotation.

`path` is where the program has a file, as in `out/checkpoint-100`. `place` is where zrun holds it, as in
`FOLDER/checkpoint-100`, where the folder contains nothing else. The Shield writes both to the ledger, so that the next
attempt can put the file back after a kill.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.storage import reads
from zrun.formats.script_saves import history, kept_files, rescue_files
from zrun.formats.script_saves.ledger import Entry

HELD: Final = "held"
"""The ledger's event for a path that is about to be held."""
RELEASED: Final = "held-released"
"""The ledger's event for a forced save that has succeeded."""
_OPERATIONS: Final = ("written", "moved", "removed")
"""The ledger's events for the program's own file operations."""


def put_back_all(earlier: list[Entry], say: Callable[[str], object]) -> None:
    """Put back what a killed attempt was holding. Call on every rank before the script starts.

    `earlier` has the ledger's entries from the earlier attempts.
    """
    failed_saves = _failed_saves(earlier)
    last_entry_by_place = {entry["place"]: entry for entry in earlier if entry["event"] == HELD}
    for entry in last_entry_by_place.values():
        place = Path(entry["place"])
        path = Path(entry["path"])
        was_cut_off = entry["forced"] and _save_of(entry) in failed_saves

        with suppress(FileExistsError, FileNotFoundError):  # another rank is first
            if _is_there(place) and not _is_there(path):
                put_back(place, path)  # the ordinary case: the file is still held, and its name is free
            elif _is_there(place) and was_cut_off:
                _replace_unfinished_save(place, path, say)
            elif _is_there(place) and not entry["forced"]:
                # The program has reused the name of a hidden extra save. Leave that save where it is held, because
                # someone may have added files to it.
                continue
            # The file is back, or else a forced save has succeeded and replaced it.
            kept_files.delete(place.parent)


def _is_there(path: Path) -> bool:
    return reads.read_or_fail_attempt(path, lambda: reads.exists(path, follow_links=False))


def _replace_unfinished_save(place: Path, path: Path, say: Callable[[str], object]) -> None:
    """Put a held file back, although its name is taken, after a kill in the middle of a forced save.

    What is at `path` now is probably that unfinished save. It is kept all the same, because it may be the user's.
    """
    aside = place.parent.with_name(f"{place.parent.name}-cut-off") / path.name
    put_back(place, path, aside)
    say(f"{path} is as before the save that was cut off. What was there has moved to {aside}")


def without_undone(entries: list[Entry]) -> list[Entry]:
    """Drop the ledger's file operations that zrun has undone, since the earlier files are back."""
    # zrun undoes operations after a restarted script's set-up, and after a rescue save or a forced one that has failed.
    entries = history.without_put_back(entries)
    undone_rescues = [entry for entry in entries if entry["event"] == rescue_files.UNDONE]
    entries = rescue_files.without_undone(entries, undone_rescues)
    failed_saves = _failed_saves(entries)
    return [entry for entry in entries if entry["event"] not in _OPERATIONS or _save_of(entry) not in failed_saves]


def _failed_saves(entries: list[Entry]) -> set[tuple[int, int]]:
    """Return the attempt and the step of each forced save that has held files and has not succeeded."""
    begun = {_save_of(entry) for entry in entries if entry["event"] == HELD and entry["forced"]}
    return begun - {_save_of(entry) for entry in entries if entry["event"] == RELEASED}


def _save_of(entry: Entry) -> tuple[int, int]:
    return entry["attempt"], entry.get("step", 0)


def put_back(place: Path, path: Path, aside: Path | None = None) -> None:
    """Move the held file from `place` back to `path`.

    Whatever is at `path` now moves to `aside`, or else into the folder of `place`, with which it is deleted later.
    Raises FileExistsError on every rank but the first to get here.
    """
    replaced = place.with_name(f".replaced-{env.get(env.ATTEMPT)}")  # a killed attempt may have left its own
    # Only one rank can create the folder, and `lstat` raises if another has already put the file back.
    replaced.mkdir()
    place.lstat()
    kept_files.put_back(place, path, [aside or replaced / path.name])
