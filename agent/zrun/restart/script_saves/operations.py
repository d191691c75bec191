"""Follows the script as it reads, writes, moves and deletes files.

An operation is reported just before it happens. Say that a restarted script opens `last.pt` for writing, without having
loaded it. `_write` then has the old file backed up, and records the new one as part of this step's save.
"""

import os
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.formats.checkpoint.directory import CONTROL
from zrun.formats.script_saves import file_types
from zrun.formats.script_saves.file_types import Holds, Kind
from zrun.formats.script_saves.history import Files
from zrun.formats.script_saves.kept_files import files_of
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import staging
from zrun.restart.script_saves.earlier_output.output import EarlierOutput
from zrun.restart.script_saves.keeping.backup_rules import BackupRules
from zrun.restart.script_saves.keeping.backups import Backups
from zrun.restart.script_saves.keeping.removed_saves import RemovedSaves
from zrun.restart.script_saves.recording.recorder import SaveRecorder
from zrun.restart.script_saves.resumption.shell import Resumption
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_MAX_LOGS: Final = 100
"""Further metrics files are not recorded, so the next attempt overwrites them without a backup."""


class FileOperations:
    """Keeps two lists of files up to date: the `earlier` attempts', and this attempt's in `recorder.save_ids_by_path`.

    Each change goes to the ledger. An extra save is written under a hidden name, so `staging.final_name` gives the name
    that a file is going to have.
    """

    def __init__(
        self,
        rank: RankContext,
        ledger: Ledger,
        earlier: Files,
        *,
        recorder: SaveRecorder,
        resumption: Resumption,
        output: EarlierOutput,
        backups: Backups,
        removed: RemovedSaves,
    ) -> None:
        self._training = training_of(rank)
        self._ledger = ledger
        self._earlier = earlier
        self._checkpoints = resumption.checkpoints
        """The earlier files of which a resume has to read one. They stay listed when they are destroyed."""
        self._logged: set[Path] = set()
        """The metrics files that this process writes."""

        self._recorder = recorder
        self._resumption = resumption
        """Decides from the script's reads whether it has resumed. `before_save` makes it decide now."""
        self._output = output
        """Knows the original path of a file whose folder zrun has renamed for the set-up."""
        self._backups = backups
        self._rules = BackupRules(
            rank, ledger, earlier, recorder=recorder, resumption=resumption, backups=backups, removed=removed
        )

    def on_event(self, event: FileEvent) -> None:
        if event.operation is Operation.READ and self._resumption.awaits_read:
            self._read(event.path)
        elif event.operation is Operation.WRITE:
            path = staging.final_name(event.path)
            self._write(
                path, event.kind or file_types.kind_of_name(path), event.state_parts, is_serialized=not event.flags
            )
        elif event.operation is Operation.MAKE_FOLDER:
            self._recorder.record_folder(staging.final_name(event.path))
        elif event.target is not None:  # only a move has a target
            if not self._is_housekeeping(event.target):
                self._move(event.path, event.target)
        # `changes` is empty for a removal that is bound to fail, such as os.remove() of a folder.
        elif event.is_removal and not self._is_housekeeping(event.path) and event.changes():
            self._remove(event.path)

    def _is_housekeeping(self, path: Path) -> bool:
        """Whether the path is in the control folder of zrun's own checkpoints.

        Such operations are not followed: a read error in a checkpoint that zrun prunes must not end the tracking.
        """
        return any(path.is_relative_to(directory / CONTROL) for directory in self._recorder.ignored_dirs)

    def _read(self, place: Path) -> None:
        path = self._output.home_of(place)
        file = self._earlier.get(path)
        # Without steps, the first backward pass ends the set-up. A later read, as of the best model, is no resume.
        if not (file is not None and file.is_early and self._training.protection_reporter.has_early_passes):
            self._resumption.read(path, place)

    def _write(self, path: Path, kind: Kind, holds: Holds | None, *, is_serialized: bool) -> None:
        """Back up what the write will overwrite, and record the new file.

        `kind` is STATE for a checkpoint's data, and AUXILIARY for a file that accompanies it. For any other file it is
        OTHER, which is 0, so `if kind` asks whether a file is part of a save.
        `holds` lists the parts of the training state in the file, if they are known. A file `is_serialized` by
        `torch.save` or safetensors, as opposed to being opened by Python.
        """
        # The backup below depends on whether the script has resumed, so have that decided first.
        if kind is Kind.STATE and self._recorder.is_tracked(path):
            self._resumption.before_save()
        earlier_file = self._earlier.get(path)
        self._back_up(path, in_place=True)
        # Whatever its name, a file that was part of an earlier attempt's save is part of a save again.
        if not kind and earlier_file is not None:
            kind = earlier_file.kind
        is_known = earlier_file is not None and not (earlier_file.is_early and earlier_file.kind is Kind.OTHER)
        self._recorder.record_file(path, kind, known=is_known, holds=holds, is_serialized=is_serialized)

    def _back_up(self, path: Path, *, in_place: bool) -> None:
        """Keep what is at `path`, if it may still be needed. `in_place` means that it is overwritten, not unlinked."""
        # While the loss is not finite, the last save from before that is needed.
        self._rules.keep_last_healthy(path, in_place=in_place)
        # An earlier attempt's log is needed too, and so is its save unless the script has resumed. This call also
        # removes the file from `_earlier`.
        self._rules.keep_earlier(path, root=path, in_place=in_place)

    def _move(self, source: Path, target: Path) -> None:
        """Back up what the rename will replace, and list each moved file under its new path."""
        replaces_earlier_file = target in self._earlier
        if reads.is_folder(source):
            self._recorder.record_folder(staging.final_name(target))
        self._back_up(target, in_place=False)
        if _is_occupied_folder(target):  # the rename is bound to fail, so the files stay where they are
            return

        for file in files_of(source):
            path = staging.final_name(file)
            new_path = staging.final_name(target / file.relative_to(source))
            if path in self._earlier or path in self._recorder.save_ids_by_path:
                self._rename_listed_file(path, new_path)
            else:  # written under a temporary name, or by another rank
                kind = file_types.kind_of_name(new_path)
                holds = self._recorder.contents_of_copy(file) if kind is Kind.STATE else None
                self._recorder.record_file(new_path, kind, known=replaces_earlier_file, holds=holds)

    def _rename_listed_file(self, path: Path, new_path: Path) -> None:
        if path in self._earlier:
            self._earlier[new_path] = self._earlier.pop(path)
            self._backups.follow_rename(path, new_path)
            if path in self._checkpoints:
                self._checkpoints[new_path] = self._checkpoints.pop(path)
        else:
            self._recorder.save_ids_by_path[new_path] = self._recorder.save_ids_by_path.pop(path)

        step = self._recorder.step_of(new_path)
        self._ledger.append("moved", path=str(path), target=str(new_path), step=step, new=not reads.exists(new_path))

    def _remove(self, root: Path) -> None:
        """Back up the files that must survive the deletion of `root`, and drop all its files from the lists."""
        self._rules.keep_last_healthy(root, in_place=False)
        # A restarted script may clear its output folder in its set-up. If zrun then restores its own state, the
        # training continues, and the deleted saves are put back. `keep_for_restore` keeps and unlists those.
        may_be_put_back = self._rules.may_put_back()
        if not self._earlier and not self._recorder.save_ids_by_path:
            return  # no file is listed, so the folder need not be walked

        for path in map(staging.final_name, files_of(root)):
            if may_be_put_back and self._rules.keep_for_restore(path, root):
                continue
            if path in self._earlier or path in self._recorder.save_ids_by_path:
                self._rules.keep_earlier(path, root, in_place=False)
                self._recorder.save_ids_by_path.pop(path, None)
                self._ledger.append("removed", path=str(path), step=self._training.step)

    def on_metrics_opened(self, event: FileEvent) -> None:
        """Record a metrics file that the script writes, so that the next attempt backs it up before overwriting it."""
        path = event.path
        if event.flags & (os.O_TRUNC | os.O_APPEND):  # opened with mode "w" or "a"
            is_recorded = path in self._logged or path in self._recorder.save_ids_by_path
            if not is_recorded and len(self._logged) < _MAX_LOGS:
                self._logged.add(path)
                self._ledger.append("logged", path=str(path))
            return

        # The script reads the file. So it is an input, or the script keeps the old rows itself, and it needs no backup.
        earlier_file = self._earlier.get(path)
        is_earlier_log = earlier_file is not None and not earlier_file.kind
        if path in self._logged or is_earlier_log:
            self._logged.discard(path)
            self._earlier.pop(path, None)
            self._ledger.append("removed", path=str(path))


def _is_occupied_folder(path: Path) -> bool:
    try:
        return reads.is_folder(path) and not reads.is_link(path) and any(path.iterdir())
    except OSError:
        return False
