"""Lists the checkpoints that a framework has written for one training, and selects the best that is intact.

Each checkpoint is known by its entry in the ledger. A save has a `saving` entry from just before its write, and a
`saved` entry once that has ended.
"""

from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from zrun.core.storage import reads
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.fixed_size import has_fixed_size
from zrun.restart.resume import chooser
from zrun.restart.resume.chooser import Candidate, DefectCheck, Lack, Origin, Selection
from zrun.restart.saves.save_interval import OtherSave
from zrun.restart.script_saves.announcements.message import SaveTerms
from zrun.restart.script_saves.digest import is_copy, without_fraction
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

Stamp = list[int]
"""The size and the modification time of a checkpoint's last file. While they hold, it has not been replaced."""


class Format(NamedTuple):
    """Says how to list and check the checkpoints of one framework."""

    framework: str
    to_candidate: Callable[[Path], Candidate]
    find_defect: DefectCheck
    is_usable: Callable[[Path], bool] = lambda _: False
    """Says whether a checkpoint with a defect can still be loaded, because it only lacks the files of some ranks."""
    lacks: Lack = Lack.NOTHING
    """What even an intact checkpoint does not restore."""
    last_file: str = ""
    """The file that a save writes last, relative to the checkpoint."""


class Catalog:
    """Gets the earlier attempts' checkpoints from `take_over`, and this attempt's from `add`.

    Only the *leader*, the framework's rank 0, is given the `tracker` of the script's files. On the other ranks the
    catalog stays empty, and only reads stamps.
    """

    def __init__(self, rank: RankContext, tracker: Tracker | None, checkpoint_format: Format) -> None:
        self.format = checkpoint_format
        self.entries: dict[Path, Entry] = {}
        """The checkpoints that nobody has replaced, newest first."""
        self._rank = rank
        self._tracker = tracker
        self._step_of_save: dict[Path, int] = {}
        """The job's step at each save of this attempt."""
        self._saved_at: dict[Path, float] = {}

    def take_over(self, oldest_first: list[Entry]) -> None:
        # After a copy, every unfinished save may seem to have written its file. So a finished one that fits goes first.
        finished = {
            entry["path"]: entry for entry in oldest_first if entry["event"] == "saved" and self._is_unchanged(entry)
        }
        for entry in reversed(oldest_first):
            path = Path(entry["path"])
            if entry["path"] in finished:
                is_there = entry is finished[entry["path"]]
            else:
                is_there = entry["event"] == "saving" and self._has_written(entry)
            if is_there and path not in self.entries:
                self.entries[path] = entry

    def _is_unchanged(self, saved: Entry) -> bool:
        """Return whether the entry's path still holds the checkpoint that this save has written, or a copy of it."""
        path = saved["path"]
        stamp = self.stamp_for_resume(path)
        if stamp is None or saved["stamp"] is None:
            return False
        if stamp == saved["stamp"]:
            return True
        _, present_ns = stamp
        _, recorded_ns = saved["stamp"]
        with extra_saves_of(self._rank).pause_file_tracking():
            return self._has_size_of(saved, stamp) and reads.read_or_fail_attempt(
                path, lambda: is_copy(Path(path), saved.get("digest"), recorded_ns, present_ns)
            )

    def _has_written(self, saving: Entry) -> bool:
        """Return whether a save whose end was not recorded has got as far as its last file.

        The entry has the stamp from before the save, so here a different stamp is the good sign.
        """
        stamp = self.stamp_for_resume(saving["path"])
        if stamp is None or saving["stamp"] is None:
            return stamp is not None
        _, present_ns = stamp
        _, earlier_ns = saving["stamp"]
        return present_ns not in (earlier_ns, without_fraction(earlier_ns)) or not self._has_size_of(saving, stamp)

    def _has_size_of(self, entry: Entry, stamp: Stamp) -> bool:
        """A sharded checkpoint of Lightning has the stamp of its folder, whose size depends on the file system."""
        stamped = Path(entry["path"], self.format.last_file)
        return stamp[0] == entry["stamp"][0] or reads.read_or_fail_attempt(stamped, lambda: reads.is_folder(stamped))

    def add(self, path: Path, fields: dict[str, Any], *, ended_at: float) -> None:
        """Enter the newest save, with the `fields` of its entry and the monotonic time of its end."""
        self._step_of_save[path] = training_of(self._rank).step
        self._saved_at[path] = ended_at
        older_entries = {other: entry for other, entry in self.entries.items() if other != path}
        self.entries = {path: {"attempt": self._rank.attempt, **fields}, **older_entries}

    # Stamps. A missing checkpoint has none.

    def stamp(self, path: str) -> Stamp | None:
        try:
            return reads.retry(lambda: self._read_stamp(path))
        except OSError:
            return None

    def stamp_for_resume(self, path: str) -> Stamp | None:
        """Like `stamp`, but raises UnreadableError if the storage keeps failing."""
        return reads.read_or_fail_attempt(path, lambda: self._read_stamp(path))

    def _read_stamp(self, path: str) -> Stamp | None:
        status = reads.find_status(Path(path, self.format.last_file))
        if status is None:
            return None
        return [status.st_size, status.st_mtime_ns]

    # Selecting

    def select_for_resume(self, state: Candidate | None, without: Container[Path] = ()) -> Selection:
        """Choose among zrun's `state` and the checkpoints not in `without`. Raises UnreadableError if storage fails."""
        return reads.read_or_fail_attempt(
            f"{self.format.framework}'s checkpoint", lambda: self._select(state, without=without)
        )

    def _select_in_training(self) -> Selection:
        """Choose the checkpoint that a restart would use, or none after a storage error, which must not end the job."""
        try:
            return self._select()
        except OSError:
            return Selection(None)

    def _select(self, state: Candidate | None = None, *, without: Container[Path] = ()) -> Selection:
        """Choose among this training's checkpoints, and zrun's own `state`. Raises OSError."""
        if self._tracker is None:
            return Selection(None)
        with self._tracker.paused():  # these reads are not the script's
            candidates = [self._candidate(path) for path in self.entries if path not in without]
            return chooser.select(candidates if state is None else [state, *candidates], (), self._inspect)

    def _candidate(self, path: Path) -> Candidate:
        entry = self.entries[path]
        step = entry.get("step") or self.format.to_candidate(path).step
        # A resume from a *lossy* checkpoint loses trained state. It lacks changed tensors or objects ("unsaved",
        # "omitted"), a signal handler may have written it in the middle of a step ("after_stop"), or its last steps
        # had a far higher loss after a restart ("suspect").
        lossy = any(map(entry.get, ("unsaved", "omitted", "after_stop", "suspect")))
        return Candidate(path, step, Origin.JOB, entry["attempt"], lossy=lossy)

    def _inspect(self, candidate: Candidate) -> Candidate:
        """Check the candidate's files, and return it with its `defect` and what it `lacks` filled in."""
        checkpoint = chooser.inspect_candidate(self.format.find_defect, candidate)
        if checkpoint.defect:
            # A checkpoint that only lacks some ranks' files may still load. Either way, it keeps its `defect`.
            with suppress(*reads.ABSENT):  # the errors for a missing file
                return replace(checkpoint, lacks=Lack.RANKS) if self.format.is_usable(checkpoint.path) else checkpoint
        return replace(checkpoint, lacks=self.format.lacks)

    # What a restart would use

    def newest_save(self) -> OtherSave | None:
        """Return the newest usable checkpoint, or None if it cannot replace one of zrun's.

        It cannot if it lacks a part of the trained state, or if it loads only on the present number of ranks.
        """
        chosen = self._select_in_training()
        if chosen.path is None or self._candidate(chosen.path).lossy or self.has_fixed_size(chosen.path):
            return None
        return OtherSave(chosen.step, self._saved_at.get(chosen.path))

    def has_fixed_size(self, path: Path) -> bool:
        """Return whether the checkpoint loads only on the number of ranks that has saved it."""
        with extra_saves_of(self._rank).pause_file_tracking():
            return has_fixed_size(path)

    def find_save_with_terms(self, step: int) -> tuple[Path, SaveTerms] | None:
        """Return the checkpoint saved after the job's `step`, and how a restart would use it, if it would."""
        chosen = self._select_in_training()
        if chosen.path is None or self._rank.settings.resume == "never":
            return None  # a restart would load no checkpoint
        if self._step_of_save.get(chosen.path) != step:
            return None  # a restart would load another one

        candidate = replace(self._candidate(chosen.path), lacks=chosen.lacks)
        lacks = "a part of the trained state" if candidate.lossy else str(chosen.lacks)
        # A restart prefers this checkpoint to zrun's state only if it is more than `lead` steps newer.
        terms = SaveTerms(how=f"which {self.format.framework} loads", lacks=lacks, lead=chooser.lead_needed(candidate))
        return chosen.path, terms
