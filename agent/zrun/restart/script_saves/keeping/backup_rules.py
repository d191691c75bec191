"""Decides which files to back up, just before the script overwrites or deletes them.

There are three rules:

    keep_earlier        an earlier attempt's log, and also its save unless this attempt has resumed from the newest
    keep_for_restore    a save that the set-up deletes, which moves back if zrun then restores its own state
    keep_last_healthy   the last save with a finite loss, while the loss is not finite
"""

from pathlib import Path

from zrun.core.storage import reads
from zrun.formats.script_saves.history import Files
from zrun.formats.script_saves.kept_files import files_of
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves.keeping.backups import Backups
from zrun.restart.script_saves.keeping.last_healthy import LastHealthySave
from zrun.restart.script_saves.keeping.removed_saves import RemovedSaves
from zrun.restart.script_saves.recording.recorder import SaveRecorder
from zrun.restart.script_saves.resumption.shell import Resumption
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of


class BackupRules:
    """Applies the three rules. `earlier` lists the earlier attempts' files, and FileOperations shares that dict."""

    def __init__(
        self,
        rank: RankContext,
        ledger: Ledger,
        earlier: Files,
        *,
        recorder: SaveRecorder,
        resumption: Resumption,
        backups: Backups,
        removed: RemovedSaves,
    ) -> None:
        self._training = training_of(rank)
        self._ledger = ledger
        self._earlier = earlier
        self._checkpoints = resumption.checkpoints
        """The earlier files of which a resume has to read one. They stay listed when they are destroyed."""

        self._recorder = recorder
        self._resumption = resumption
        """Decides from the script's reads whether it has resumed."""
        self._backups = backups
        self._removed = removed
        """Remembers the saves that the set-up has deleted."""
        self._last_healthy = LastHealthySave(rank, backups)

    def keep_earlier(self, path: Path, root: Path, *, in_place: bool) -> None:
        """Back up an earlier attempt's file that is about to be lost, and drop it from `_earlier`.

        `root` is what the operation destroys: the file itself, or a folder above it. `in_place` says that the file is
        overwritten rather than unlinked.
        """
        if path in self._checkpoints:
            # The script can no longer load this checkpoint afterwards, so decide now whether it has resumed.
            self._resumption.before_save()
        file = self._earlier.pop(path, None)
        if file is None or not reads.is_file(path):
            return
        # Only the files of a save have a `kind`, and the others are logs. A script that has resumed may replace or
        # prune its old saves, as it would without a restart. replacement_keeper.py keeps those of other series.
        if file.kind and self._resumption.has_resumed() and not self._resumption.has_passed_over(file):
            return
        fate = "was never loaded, and the script is deleting or replacing it" if file.kind else "is being replaced"
        place = self._backups.keep(path, file, root, fate, in_place=in_place)
        if place is not None and file.kind:
            self._backups.record(path, place)

    def may_put_back(self) -> bool:
        """Whether a save that is deleted now needs `keep_for_restore`.

        A restarted script may clear its output folder in its set-up, before its first step. If zrun then restores its
        own state, the training continues, and the deleted saves are put back.
        """
        return self._removed.is_watching and not self._resumption.has_taken_step

    def keep_for_restore(self, path: Path, root: Path) -> bool:
        """Back up a file of an earlier attempt's save that the set-up removes. Return whether this rule applies."""
        # An unlisted file in a save's folder, such as a tokenizer's, is treated like a listed file of that save.
        file = self._earlier.get(path) or self._removed.find_neighbour(path)
        if file is None or not file.kind:
            return False
        if path in self._recorder.save_ids_by_path:
            return False  # this attempt has written it, so the earlier content is gone already
        if self._removed.has_kept_file(path):
            return False  # the removal of a folder is reported again for each of its files
        if not reads.is_file(path):
            return False

        if self._earlier.pop(path, None) is not None:
            self._ledger.append("removed", path=str(path), step=self._training.step, in_set_up=True)
        backup_path = self._backups.keep(path, file, root, "is being removed by the script's set-up", in_place=False)
        if backup_path is not None:
            self._removed.record_kept_file(path, backup_path, file)
        return True

    def keep_last_healthy(self, root: Path, *, in_place: bool) -> None:
        """While the loss is not finite, preserve the last save from before that, if the operation would destroy it."""
        if not self._last_healthy.is_needed:
            self._last_healthy.release()
        elif self._recorder.is_tracked(root):
            saves = {path: file.save for path, file in self._earlier.items()} | self._recorder.save_ids_by_path
            self._last_healthy.protect(files_of(root), root, saves, in_place=in_place)
