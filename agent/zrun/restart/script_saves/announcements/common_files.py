"""Warns once if several ranks write the same file of a save, as under `if local_rank == 0` on a shared disk."""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.strings.formatting import format_list
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves.tracker import Tracker

_WARNED: Final = "warned-of-writers"
"""A ledger event, so that the job warns once, and not each of its attempts."""
_MAX_NAMED: Final = 4


class CommonFileWarning:
    """Compares rank 0's files with those of the other ranks, once a further step shows that those have saved too."""

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker
        self._finished_saves = 0
        self._has_warned = False

    def on_ledger_entry(self, entry: Entry) -> None:
        if entry["event"] == "continued":
            self._finished_saves += 1
            # Each look reads the whole ledger, so only the saves 1, 2, 4, 8 and so on get one.
            if self._finished_saves.bit_count() == 1:
                self._check()

    def _check(self) -> None:
        rank = self._tracker.rank
        if self._has_warned or rank.world_size == 1:
            return
        with self._tracker.paused():
            entries = self._tracker.ledger.read()
            self._has_warned = any(entry["event"] == _WARNED for entry in entries)
            if self._has_warned or (common_file := self._find_common_file(entries)) is None:
                return
            self._has_warned = True
            self._tracker.ledger.append(_WARNED)
        path, writers = common_file
        rank.warn(
            f"several ranks write one file: ranks {format_list(list(map(str, writers)), _MAX_NAMED)} have saved {path} "
            "after the same step. Writes that overlap can corrupt it, so save on global rank 0 only, or give each rank "
            "a file of its own"
        )

    def _find_common_file(self, entries: list[Entry]) -> tuple[Path, list[int]] | None:
        attempt = self._tracker.rank.attempt
        local_ranks = int(env.of_rank("LOCAL_WORLD_SIZE") or 1)
        is_shared_by_folder: dict[Path, bool] = {}
        for (name, _step), writers in _find_writers(entries, attempt).items():
            if 0 not in writers or len(writers) == 1:
                continue
            # On their own disks, two nodes have two files under one path.
            path = Path(name)
            if path.parent not in is_shared_by_folder:
                is_shared_by_folder[path.parent] = self._tracker.handover.is_shared(attempt, path, entries)
            ranks = sorted(rank for rank in writers if rank < local_ranks or is_shared_by_folder[path.parent])
            if len(ranks) > 1:
                return path, ranks
        return None


def _find_writers(entries: Sequence[Entry], attempt: int) -> dict[tuple[str, int], set[int]]:
    """Return the ranks that have saved each file after each step. A renamed file counts under its last name."""
    files_by_rank: defaultdict[int, dict[tuple[str, int], None]] = defaultdict(dict)
    for entry in entries:
        if entry["attempt"] != attempt or entry["event"] not in ("written", "moved"):
            continue
        files = files_by_rank[entry["rank"]]
        file = (entry["path"], entry.get("step", 0))
        if entry["event"] == "written" and entry["kind"] == Kind.STATE and not entry["setup"]:
            files[file] = None
        elif entry["event"] == "moved" and file in files:
            del files[file]
            files[entry["target"], entry["step"]] = None

    writers: defaultdict[tuple[str, int], set[int]] = defaultdict(set)
    for rank, files in files_by_rank.items():
        for file in files:
            writers[file].add(rank)
    return writers
