"""Undoes a *rescue save*, which the script writes while an exception ends it, if that has ruined its last checkpoint.

zrun lets a rank's cleanup run after another rank has died, where torchrun would end it. Say that each rank overwrites
its own shard there. The dead rank's shard then stays at an older step, and the checkpoint is a mixture of two.

So the ranks keep each saved file that their cleanup replaces, and record that in the ledger. Once they have gone,
`settle` puts those files back if the rescue save has left a mixture or a truncated file. Otherwise it deletes them, as
the script had meant to. `path` and `place` are as in kept_files.py, and each place has a folder to itself.

A warning names the files that were put back. After the last attempt on several nodes, only the agent's log has it.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from zrun.core.storage import reads
from zrun.formats.script_saves import file_types, kept_files
from zrun.formats.script_saves.ledger import Entry
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.formats.script_saves.saves import Save, pattern

KEPT: Final = "kept-for-rescue"
"""The ledger's event for a `path` that is about to go to its `place`. `joint` says that the rank uses collectives."""
UNDONE: Final = "rescue-undone"
"""The ledger's event with the `fields` of an Undone."""


class Undone(NamedTuple):
    warning: str
    fields: Entry
    """`failed_attempt`, and the `files` that belong to an earlier save again, each as a path and a step."""


def settle(entries: Sequence[Entry]) -> Undone | None:
    """Put back or delete what the last rescue save has replaced. Raises OSError.

    Call it while no rank of that attempt lives. Several processes may, and all get the same result.
    """
    attempt = max((entry["attempt"] for entry in entries if entry["event"] == KEPT), default=0)
    kept = [entry for entry in entries if entry["event"] == KEPT and entry["attempt"] == attempt]
    is_settled = any(entry["event"] in (UNDONE, "stepped") and entry["attempt"] > attempt for entry in entries)
    if not kept or is_settled:
        return None

    saves = replay_saves(entries)
    # The last test must stay last, since another process may have repaired the files while this one looked at them.
    is_ruined = (
        any(map(_is_truncated, kept))
        or any(_is_mixed(entry, saves) for entry in kept)
        or any(reads.exists(_aside(entry).parent) for entry in kept)
    )
    if not is_ruined:
        for entry in kept:
            kept_files.delete(Path(entry["place"]).parent)
        return None

    for entry in kept:
        _put_back(entry)
    # A file that was merely written again after the same step has never left that step's save.
    lost_files = {str(path) for save in saves for path in save.lost_files}
    files = [[entry["path"], entry["step"]] for entry in kept if entry["path"] in lost_files]
    warning = (
        "the save in the script's cleanup was incomplete, so the checkpoint that it had replaced is back in "
        f"{Path(kept[0]['path']).parent}. Its own files are in {_aside(kept[0]).parent.parent}"
    )
    return Undone(warning, {"failed_attempt": attempt, "files": files})


def without_undone(entries: list[Entry], undone: Sequence[Entry]) -> list[Entry]:
    """Drop the writes and renames that `settle` has undone. `undone` has the fields of its results."""
    files = {(path, fields["failed_attempt"], step) for fields in undone for path, step in fields["files"]}

    def is_undone(entry: Entry) -> bool:
        is_write = entry["event"] in ("written", "moved")
        return is_write and (entry.get("target") or entry["path"], entry["attempt"], entry.get("step")) in files

    return [entry for entry in entries if not is_undone(entry)] if files else entries


def _is_truncated(entry: Entry) -> bool:
    return not file_types.is_complete(Path(entry["path"])) and reads.exists(Path(entry["place"]))


def _is_mixed(entry: Entry, saves: list[Save]) -> bool:
    """Whether the file is a shard of ranks that train together, and another shard has not been replaced."""
    path = Path(entry["path"])
    replaced = next((save for save in reversed(saves) if path in save.lost_files), None)
    if replaced is None or not entry["joint"] or not reads.exists(Path(entry["place"])):
        return False
    return any(pattern(shard) == pattern(path) for shard in replaced.files)


def _aside(entry: Entry) -> Path:
    """Return where the rescue save's own file goes. Its folder shows other processes that the save is being undone."""
    place = Path(entry["place"])
    return place.parent.with_name(f"{place.parent.name}-incomplete") / place.name


def _put_back(entry: Entry) -> None:
    place = Path(entry["place"])
    with suppress(FileExistsError, FileNotFoundError):
        place.lstat()
        _aside(entry).parent.mkdir()  # fails in all but the first process
        kept_files.put_back(place, Path(entry["path"]), [_aside(entry)])
        kept_files.delete(place.parent)
