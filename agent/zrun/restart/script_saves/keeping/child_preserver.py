"""Backs up an earlier attempt's checkpoint before a child process of the rank overwrites or deletes it.

A script may save from a child process. If it starts over after a restart, its first save could replace a checkpoint
with hours of work. Once this attempt has loaded a checkpoint, replacing the old files is normal, and needs no backup.

The ledger says which attempt has written each file.
"""

from functools import cached_property
from pathlib import Path

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.core.storage import reads
from zrun.formats.script_saves import history, kept_files, replaced_saves
from zrun.formats.script_saves.ledger import Ledger
from zrun.watch.process import file_stream


class ChildPreserver:
    """Runs in the child, with the rank's `ledger`."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger

    @cached_property
    def _unloaded_files(self) -> history.Files:
        """The files of earlier attempts, unless this one has resumed."""
        attempt = self._ledger.attempt
        entries = self._ledger.read() if attempt > 1 else []
        # Both events record a load: "resumed" before the first step, and "warmed-up" after some warm-up steps.
        if any(entry["attempt"] == attempt and entry["event"] in {"resumed", "warmed-up"} for entry in entries):
            return {}
        return {path: file for path, file in history.existing_saved_files(entries).items() if file.attempt < attempt}

    def preserve(self, path: Path, *, in_place: bool) -> None:
        """Back up `path`, once, if it is among `_unloaded_files`. With `in_place`, the child will write into it."""
        with file_stream.paused():
            file = self._unloaded_files.pop(path, None)
            if file is not None and reads.is_file(path):
                store = Path(env.get(env.RUN_DIR) or self._ledger.node_dir, kept_files.STORE)
                backup_name = kept_files.name_in(file.attempt, path, Path.cwd())  # such as attempt-1/out/last.pt
                # The backup goes into the store or, if that fails, into a folder beside the file.
                destinations = kept_files.places(store, backup_name, beside=path.parent)
                # A hard link is enough against a deletion or a rename. A write in place needs a copy.
                backup_methods = kept_files.means_against(in_place=in_place)
                place = kept_files.keep(path, destinations, *backup_methods)
                if not RankSettings.from_json(env.get(env.SETTINGS)).strict:  # else it must never go to make room
                    replaced_saves.record_preserved(self._ledger, store, path, place)
