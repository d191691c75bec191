"""Preserves an earlier save of another series than the loaded one, the first time that a resumed script replaces it.

Many scripts do not restore their best score. After a restart, their next evaluation overwrites `best.pt` with a worse
model. Others delete it first, so a deletion counts too, unless it is part of a rotation. The same happens under
Session, Trainer and Lightning to the saves that the script writes beside their checkpoints.

Each attempt has forgotten the scores of all before it, so any attempt's copy may be the best model. But a job may be
preempted hundreds of times, on a disk that others share, or under a quota that no call shows. So only the first copy
of each save and those of the last attempts always stay, and the others while they are small. They all go if the disk
needs their room; see reserve.py.

series.py finds these saves, and formats/script_saves/replaced_saves.py stores them. What a script replaces
without having resumed is left to backup_rules.py.
"""

import os
import stat
import sys
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final

from zrun.core.diagnosis.risks import SAVE_KEPT, SAVE_NOT_KEPT
from zrun.core.guard import Guard
from zrun.core.host import file_system
from zrun.core.host.procfs import list_files_open_for_writing
from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves import file_types, history, kept_files, replaced_saves
from zrun.formats.script_saves.ledger import Entry
from zrun.formats.script_saves.saves import TENSOR_FORMATS, pattern
from zrun.formats.script_saves.ultralytics_calls import replay_calls
from zrun.restart.script_saves.keeping import session_saves
from zrun.restart.script_saves.keeping.copies import copies_of
from zrun.restart.script_saves.keeping.series import OtherSaves, find_rotating, may_hold_training
from zrun.restart.script_saves.keeping.tracker_parts import TrackerParts
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent, Operation, real_path
from zrun.watch.steps.training import training_of

_KEPT_ATTEMPTS: Final = 3
_MAX_OLDER_BYTES: Final = 10 << 30
_MAX_OLDER_SHARE: Final = 0.1
"""Older attempts' later copies may together take that many bytes, and this share of their disk's free space."""
_MAX_REPORTED: Final = 3
"""For each attempt and outcome. The further files are in the same folder."""


def _writes_in_place(event: FileEvent) -> bool:
    """Since 0.8, safetensors writes under a temporary name, so the old file must stay until the new one is whole."""
    if event.operation is not Operation.WRITE:
        return False
    if event.flags or event.path.suffix != ".safetensors":
        return True
    version = getattr(sys.modules.get("safetensors"), "__version__", "0.0")
    return tuple(map(int, version.split(".")[:2])) < (0, 8)


class ReplacementKeeper:
    """A listener of the tracker. It moves files away, so it must come after the others."""

    def __init__(self, tracker: TrackerParts) -> None:
        self._tracker = tracker
        self._rank = tracker.rank
        self._guard = Guard("the preservation of replaced saves", self._rank.warn)
        self._workdir = Path.cwd()

        self._session_files = tracker.session_saves.earlier_files
        self._files = tracker.earlier_files | self._session_files
        """The earlier attempts' files, by the paths that they had when this one began."""
        self._had_framework = tracker.handover.uses_framework()
        self._is_resumed_for_script = self._had_framework or bool(self._session_files)
        """The job's state returns without the script's own doing."""
        self._rotating = self._find_rotating() if self._is_resumed_for_script else set()
        self._saves = {path for path, file in self._files.items() if may_hold_training(path, file)} - self._rotating
        self._watched_folders = {path.parent for path in self._saves}
        self._origins: dict[Path, Path | None] = {}
        """For each changed path, the first path of the earlier file that is there now, or None if none is."""
        self._loaded: set[Path] = set()
        self._has_loaded_in_set_up = False
        self._continued_patterns: set[str] = set()
        self._other_saves: tuple[tuple[int, bool], OtherSaves] | None = None

        self._kept_entries = [entry for entry in tracker.entries if entry["event"] == replaced_saves.KEPT]
        """With this process's own, which a full disk may keep out of the ledger."""
        self._places = {Path(entry["path"]): Path(entry["place"]) for entry in self._kept_entries}
        self._folders = replaced_saves.find_folders(self._kept_entries)
        self._has_given_up = any(entry["event"] == replaced_saves.GIVEN_UP for entry in tracker.entries)
        self._reported: dict[str, set[Path]] = {SAVE_KEPT: set(), SAVE_NOT_KEPT: set()}

        with self._guard, tracker.paused():
            for path, place in self._places.items():  # a kill may have come in the middle of a save
                replaced_saves.undo_detach(path, place)

    # The script's operations

    def on_event(self, event: FileEvent) -> None:
        if self._guard.disabled:
            return
        if event.operation is Operation.READ:
            self._note_read(event)
        elif event.operation in {Operation.WRITE, Operation.MOVE} or event.is_removal:
            # After these errors the operation itself fails, or another rank has just deleted the file.
            with self._guard, file_stream.LOCK, suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                if self._watched_folders and self._applies_to(event):  # other jobs must not depend on more I/O
                    self._follow(event)

    def on_ledger_entry(self, entry: Entry) -> None:
        if entry["event"] == history.PUT_BACK:  # the set-up's deletion is undone
            self._origins.pop(Path(entry["path"]), None)

    def on_failed_write(self, path: Path) -> None:
        if (place := self._places.get(path)) is not None:
            replaced_saves.undo_detach(path, place)

    def _note_read(self, event: FileEvent) -> None:
        resumption = self._tracker.resumption
        # A script that has resumed already reads its best model for another purpose, such as an evaluation.
        if not resumption.awaits_read or (self._is_training and self._has_loaded_in_set_up):
            return
        path = self._tracker.earlier_output_handler.home_of(event.path)
        if path in self._files:
            self._loaded.add(path)
            self._has_loaded_in_set_up |= not self._is_training and path in resumption.checkpoints

    def _follow(self, event: FileEvent) -> None:
        if event.operation is Operation.WRITE:
            self._note_new_file(event.path)
            self._before_loss(event.path, event.path, event)
            # The earlier file may still be here, as when `shutil.move` copies because its rename has failed.
            place = self._places.get(event.path)
            if place and _writes_in_place(event) and replaced_saves.is_linked(event.path, place):
                replaced_saves.detach(event.path, place)
        elif event.target is not None:
            for path in kept_files.files_of(event.path):
                target = event.target / path.relative_to(event.path)
                self._note_new_file(target)
                self._before_loss(target, event.target, event)
                if (origin := self._take_origin(path)) is not None:
                    self._origins[target] = origin
        elif event.changes():  # otherwise the removal is bound to fail
            self._before_removal(event)

    def _before_removal(self, event: FileEvent) -> None:
        origins = {path: origin for path in kept_files.files_of(event.path) if (origin := self._take_origin(path))}
        if not origins or (others := self._find_other_saves()) is None:
            return
        is_loaded_pruned = self._is_training and any(map(others.is_loaded, origins.values()))
        is_rotated = [
            others.is_rotated(path, self._continued_patterns) for path in origins.values() if path in others.files
        ]
        if not is_loaded_pruned and not (is_rotated and all(is_rotated)):
            for path, origin in origins.items():
                self._preserve(path, origin, event.path, event, others)

    def _before_loss(self, path: Path, root: Path, event: FileEvent) -> None:
        origin = self._take_origin(path)
        if origin is not None and os.path.lexists(path) and (others := self._find_other_saves()) is not None:
            self._preserve(path, origin, root, event, others)

    def _note_new_file(self, path: Path) -> None:
        if path not in self._files and (name := pattern(path)) in self._earlier_patterns:
            self._continued_patterns.add(name)

    def _take_origin(self, path: Path) -> Path | None:
        """Return the first path of the earlier file that may be at `path`, and note that it is about to leave."""
        if path not in self._origins and path.parent not in self._watched_folders:
            return None
        origin = self._origins.get(path, path)
        self._origins[path] = None
        # What else the set-up writes, such as its settings, belongs to no save.
        return origin if self._is_training or origin in self._files else None

    # Which files are preserved

    @property
    def _is_training(self) -> bool:
        training = training_of(self._rank)
        has_stepped = self._tracker.resumption.has_taken_step or (training.uses_session and training.step > 0)
        return has_stepped or training.protection_reporter.has_early_passes

    @cached_property
    def _earlier_patterns(self) -> set[str]:
        return set(map(pattern, self._files))

    @cached_property
    def _had_ultralytics(self) -> bool:
        return bool(replay_calls(self._tracker.entries))

    def _applies_to(self, event: FileEvent) -> bool:
        """False for zrun's own files, and if a program that restores its best score writes all saves."""
        is_left_to_program = self._had_ultralytics or training_of(self._rank).announces_saves
        return not is_left_to_program and self._tracker.recorder.is_tracked(event.target or event.path)

    def _find_rotating(self) -> set[Path]:
        entries = self._tracker.entries
        saved = {Path(entry["path"]) for entry in entries if entry["event"] == "saving" and "elsewhere" not in entry}
        real_folders = {folder: real_path(folder) or folder for folder in {path.parent for path in saved}}
        deleted = {Path(entry["path"]) for entry in entries if entry["event"] in ("removed", session_saves.REMOVED)}
        return find_rotating(self._files, {real_folders[path.parent] / path.name for path in saved}, deleted)

    def _has_resumed(self) -> bool:
        """A captured loop does not count, since zrun restores its best score too."""
        resumption = self._tracker.resumption
        return resumption.has_resumed() if self._had_framework else resumption.has_loaded_own()

    def _is_backed_up(self, origin: Path) -> bool:
        """Whether the file is left to backup_rules.py."""
        if origin in self._session_files or origin not in self._files:
            return False
        return not self._has_resumed() or self._tracker.resumption.has_passed_over(self._files[origin])

    def _find_other_saves(self) -> OtherSaves | None:
        """Return None if all files are left to backup_rules.py."""
        if not (self._session_files or self._has_resumed()):
            return None

        progress = (len(self._loaded), self._is_training)
        if self._other_saves is None or self._other_saves[0] != progress:
            # One rank may load for all.
            loaded = (
                self._rotating
                | self._loaded
                | {
                    Path(entry["path"])
                    for entry in self._tracker.ledger.read_attempt()
                    if entry["event"] == "resumed" and "path" in entry
                }
            )
            job_folders = {self._workdir, self._tracker.handover.backup_dir.parent.resolve()}
            if self._is_resumed_for_script:  # no loaded file shows which folder has the job's general output
                job_folders |= {path.parent for path in self._saves if path.suffix not in TENSOR_FORMATS}
            self._other_saves = (progress, OtherSaves(self._files, loaded, self._tracker.entries, job_folders))
        return self._other_saves[1]

    def _preserve(self, path: Path, origin: Path, root: Path, event: FileEvent, others: OtherSaves) -> None:
        file = others.files.get(origin)
        has_own_folder = origin.parent in others.folders
        if file is None and not (has_own_folder and (event.is_removal or file_types.may_accompany(origin))):
            return
        if self._is_backed_up(origin):
            return
        try:
            status = path.lstat()
        except FileNotFoundError:
            return
        if not stat.S_ISREG(status.st_mode) or not status.st_size or (file and not file_types.is_complete(path)):
            return

        shown = origin.parent if has_own_folder else origin
        store = self._tracker.handover.backup_dir
        folders = replaced_saves.list_candidates(
            store, self._rank.attempt, root, has_own_folder=has_own_folder and root == path
        )
        try:
            folder = self._keep(path, origin, folders, event, status)
        except OSError as error:
            if file is not None and self._is_news(SAVE_NOT_KEPT, shown):
                what = f"attempt {self._rank.attempt} has replaced {shown}, which zrun could not preserve ({error})"
                self._report(SAVE_NOT_KEPT, what)
            return
        if file is not None and self._is_news(SAVE_KEPT, shown):
            what = (
                f"attempt {self._rank.attempt} has replaced {shown}, from which it had not resumed. "
                f"The earlier version is in {folder / self._name_of(shown)}"
            )
            self._report(SAVE_KEPT, what, folder / self._name_of(shown))

    # The store

    def _keep(self, path: Path, origin: Path, folders: list[Path], event: FileEvent, status: os.stat_result) -> Path:
        """Return the folder that has the file now. Raises OSError."""
        if self._has_given_up:
            raise OSError("a save has already failed for lack of the room that such copies took")
        name = self._name_of(origin)
        is_write = event.operation is Operation.WRITE
        if is_write and not any(os.path.lexists(folder / name) for folder in folders):  # or another rank was first
            self._check_rename(path, event, status)

        folder = replaced_saves.keep(path, name, folders)
        place = folder / name
        fields = {"path": str(path), "place": str(place), "folder": str(folder)}
        self._tracker.ledger.append(replaced_saves.KEPT, **fields)
        self._kept_entries.append({"event": replaced_saves.KEPT, "attempt": self._rank.attempt, **fields})
        # Without hard links the file has moved, and `os.remove` would miss it.
        if _writes_in_place(event) or ((is_write or event.operation is Operation.REMOVE) and not os.path.lexists(path)):
            try:
                replaced_saves.detach(path, place)
            except OSError:
                place.unlink()  # the script's write would change it
                raise
        self._places[path] = place
        if folder not in self._folders:
            self._folders[folder] = self._rank.attempt
            with suppress(OSError):  # the next attempt tries again
                self._delete_excess()
        return folder

    def _check_rename(self, path: Path, event: FileEvent, status: os.stat_result) -> None:
        """Raise OSError if the script's write would have another outcome once the file is out of its way."""
        # A file that `undo_detach` has put back is linked to its earlier place.
        is_put_back = path in self._places and replaced_saves.is_linked(path, self._places[path])
        if status.st_nlink > 1 + is_put_back:
            raise OSError("it has other hard links, which the script may rely on")
        if not os.access(path, os.W_OK) or (not event.flags and path in list_files_open_for_writing()):
            raise OSError("it is open or read-only")
        if 0 <= file_system.free_bytes(path.parent) < status.st_size:
            raise OSError("the disk has no room for both versions")

    def _name_of(self, path: Path) -> Path:
        return path.relative_to(self._workdir if path.is_relative_to(self._workdir) else path.anchor)

    def _delete_excess(self) -> None:
        """Delete the oldest later copies, until those before the last attempts are within their limits."""
        last_attempts = sorted(set(self._folders.values()))[-_KEPT_ATTEMPTS:]
        all_copies = replaced_saves.list_copies(self._kept_entries)
        older = [copies for copies in all_copies if not copies.are_first and copies.attempt not in last_attempts]
        total = sum(map(replaced_saves.measure, older))
        reason = f"to save space; the first copy of each, and those of the last {_KEPT_ATTEMPTS} attempts, stay"
        for copies in older:
            if total > _MAX_OLDER_BYTES or 0 <= file_system.free_bytes(copies.folder) * _MAX_OLDER_SHARE < total:
                total -= replaced_saves.measure(copies)
                copies_of(self._rank).delete(copies, all_copies, reason)

    # Telling the user

    def _is_news(self, code: str, path: Path) -> bool:
        reported = self._reported[code]
        if path in reported or len(reported) >= _MAX_REPORTED:
            return False
        reported.add(path)
        return True

    def _report(self, code: str, what: str, place: Path | None = None) -> None:
        """Tell the verdict, and of a loss also the console. It is no risk to the resume, so it ends no strict job."""
        self._rank.note(RankEventKind.RESUME_RISK, code=code, what=what, hint=str(place or ""))
        if code == SAVE_NOT_KEPT:
            self._rank.report_change(what)
