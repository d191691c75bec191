"""Derives which of the script's saved files exist, and which of them a resume has to read. It does no I/O.

The source is the ledger. Each entry is a dict with `attempt`, `rank` and `event`. The main events are:

    written    `path` was saved after `step` steps, or in the `setup`; `kind` says how likely it holds training state
    logged     `path` was written as a log
    moved      `path` was renamed to `target`
    removed    `path` was deleted
    stepped    the rank, one of `world_size`, has reached the first step of its attempt
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from zrun.formats.script_saves.file_types import Holds, Kind, is_temporary
from zrun.formats.script_saves.ledger import Entry

PUT_BACK: Final = "put-back"
"""A ledger event: the set-up of the attempt `removed_in` had deleted `path`, and zrun has restored it."""
CONCURRENT_GROUPS: Final = "concurrent-groups"
"""A ledger event: process groups have trained at the same time, so one SaveId may stand for several saves."""
EARLY_FOLDER: Final = "made-early"
"""A ledger event: the folder `path` was made after that many backward `passes`, but before any step."""
EARLY_SAVES_CUT: Final = "early-saves-cut"
"""A ledger event: the rank has written too many files before any step, so its further ones are not recorded."""
MISSED: Final = "missed"
"""A ledger event: after `step` steps, the rank has failed to record a file operation, or all of them `until_end`."""
CACHED_PATHS: Final = 1 << 14
"""A script may rewrite thousands of files in each save, so what is derived from a path alone is cached."""


class SaveId(NamedTuple):
    """Identifies a save: the files that the ranks wrote between two steps."""

    attempt: int
    step: int
    """The number of completed steps."""


@dataclass(frozen=True, slots=True)
class SavedFile:
    """A file that the script has written, with the attempt and the rank that wrote it last."""

    attempt: int
    rank: int
    kind: Kind
    save: SaveId | None = None
    """The save whose weights the file holds. None if that is unknown, as for a write in the background."""
    step: int = 0
    """The steps that were complete when its writing began."""
    is_early: bool = False
    """It was written after a backward pass, but before any step."""
    holds: Holds | None = None
    """None if zrun has not seen its contents."""
    may_be_replaced: bool = False
    """The rank has missed a file operation since, so the file may now be that of a later save."""


Files = dict[Path, SavedFile]
"""Saved files by their resolved paths, in the order in which they got those paths."""


@lru_cache(maxsize=CACHED_PATHS)
def path_of(name: str) -> Path:
    """Return the same object for a recent name. Parsing, hashing and comparing new ones would dominate a replay."""
    return Path(name)


def existing_saved_files(entries: Sequence[Entry]) -> Files:
    """Return the saved files that exist after all these entries.

    A new file from before the first step belongs to the set-up and is left out, unless the job has no visible steps.
    Logs are included, with the kind OTHER, only if the job has visible steps.
    """
    has_steps = any(entry["event"] == "stepped" for entry in entries)
    last_writes: dict[str, Entry] = {}

    for entry in entries:
        match entry["event"]:
            case "written":
                previous = last_writes.pop(entry["path"], None)  # so that it is added again as the newest
                is_of_set_up = previous is None and entry["setup"] and has_steps
                if not is_of_set_up:
                    last_writes[entry["path"]] = entry
            case "logged" if has_steps:
                last_writes[entry["path"]] = entry
            case "moved":
                if write := last_writes.pop(entry["path"], None):
                    last_writes.pop(entry["target"], None)
                    last_writes[entry["target"]] = write
            case "removed":
                last_writes.pop(entry["path"], None)
            case event if event == MISSED:
                for name, write in last_writes.items():
                    if write["rank"] == entry["rank"]:
                        last_writes[name] = write | {"may_be_replaced": True}
    return {path_of(name): _describe_file(write) for name, write in last_writes.items()}


def _describe_file(write: Entry) -> SavedFile:
    if write["event"] == "logged":
        return SavedFile(write["attempt"], write["rank"], Kind.OTHER)
    holds = None if write.get("holds") is None else Holds(write["holds"])
    return SavedFile(
        write["attempt"],
        write["rank"],
        Kind(write["kind"]),
        save=save_of(write),
        step=write.get("step", 0),
        is_early="passes" in write,
        holds=holds,
        may_be_replaced="may_be_replaced" in write,
    )


def without_put_back(entries: Sequence[Entry]) -> list[Entry]:
    """Return the entries without those `removed` events of a set-up whose file zrun has put back since."""
    undone = {(entry["removed_in"], entry["path"]) for entry in entries if entry["event"] == PUT_BACK}

    def is_undone(entry: Entry) -> bool:
        return entry["event"] == "removed" and "in_set_up" in entry and (entry["attempt"], entry["path"]) in undone

    return [entry for entry in entries if not is_undone(entry)]


def save_of(entry: Entry) -> SaveId | None:
    """Return the save whose weights the entry's file holds, if known. It is stored as [attempt, step]."""
    return SaveId(*entry["save"]) if entry.get("save") else None


def sees_all_ranks(entries: Sequence[Entry], attempt: int) -> bool:
    """Return whether every rank of the attempt wrote to this ledger, so that all nodes share the run directory."""
    stepped = [entry for entry in entries if entry["event"] == "stepped" and entry["attempt"] == attempt]
    return bool(stepped) and len({entry["rank"] for entry in stepped}) == stepped[0].get("world_size")


def has_concurrent_groups(entries: Sequence[Entry]) -> bool:
    return any(entry["event"] == CONCURRENT_GROUPS for entry in entries)


def checkpoints(files: Files) -> Files:
    """Return the files that hold training state or, if there are none, the auxiliary ones."""
    # The kinds are ordered: OTHER (such as a log) < AUXILIARY (such as a bare tensor) < STATE.
    files = {path: file for path, file in files.items() if file.kind != Kind.OTHER}
    candidates = {path: file for path, file in files.items() if not is_temporary(path)}
    if not candidates:  # temporary names count only if there are no others
        candidates = files
    highest_kind = max((file.kind for file in candidates.values()), default=None)
    return {path: file for path, file in candidates.items() if file.kind is highest_kind}


def last_step(entries: list[Entry], attempt: int) -> int | None:
    """Return the highest step in an attempt's entries, or None if none of its ranks has reached a step."""
    of_attempt = [entry for entry in entries if entry["attempt"] == attempt]
    if not any(entry["event"] == "stepped" for entry in of_attempt):
        return None
    return max(int(entry.get("step", 0)) for entry in of_attempt)
