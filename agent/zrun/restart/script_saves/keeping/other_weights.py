"""Preserves the job's first checkpoint from which a resume has got other weights than the trained ones.

The script may have loaded nothing, and would soon prune its last good checkpoint. It may also resume from an average on
purpose, so only that one checkpoint is kept, by hard links where possible.
"""

import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from zrun.core.guard import Guard
from zrun.core.host import file_system, locks
from zrun.core.host.private_files import open_append
from zrun.core.host.procfs import list_files_open_for_writing
from zrun.core.storage import reads
from zrun.formats.script_saves import kept_files
from zrun.formats.script_saves.history import SaveId
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.restart.script_saves.keeping.tracker_parts import TrackerParts
from zrun.watch.process.file_events import FileEvent, Operation

_PRESERVED: Final = "preserved-for-other-weights"
"""A ledger event: that checkpoint's files are about to be linked or copied into one of the `folders`."""


class OtherWeights:
    """The verifier calls `preserve`, and the tracker calls `on_event`."""

    def __init__(self, tracker: TrackerParts) -> None:
        self._tracker = tracker
        self._guard = Guard("the preservation of a checkpoint", tracker.rank.warn)

    def preserve(self, save_id: SaveId) -> str:
        """Return a clause that says where the save is now kept, or "" if an earlier attempt has kept one already."""
        if any(entry["event"] == _PRESERVED for entry in self._tracker.entries):
            return ""
        with self._guard:
            try:
                return f"that checkpoint is preserved in {self._keep(save_id)}"
            except OSError as error:
                return f"that checkpoint could not be preserved ({error}), so copy it before the script deletes it"
        return ""

    def _keep(self, save_id: SaveId) -> Path:
        """Return the place of the save's only file, or else of its files. Raises OSError."""
        files = self._list_files(save_id)
        if not files:
            raise FileNotFoundError("its files are gone")
        root = Path(os.path.commonpath(files))
        # The script counts on the room that it frees by pruning.
        if 0 <= file_system.free_bytes(root) < 2 * sum(file.stat().st_size for file in files):
            raise OSError("not enough free space")

        # The fallback lies outside the script's output folder, whose entries the script may take for checkpoints.
        name = Path(f"resumed-step-{save_id.step}")
        folders = kept_files.places(self._tracker.handover.backup_dir, name, root.parent.parent)
        with self._locked():
            self._tracker.ledger.append(_PRESERVED, folders=[str(folder) for folder in folders])
            places = [
                _keep_file(file, [folder / file.relative_to(root.parent) for folder in folders]) for file in files
            ]
        for file, place in zip(files, places, strict=True):
            self._tracker.backups.record(file, place)
        return Path(os.path.commonpath(places))

    def _list_files(self, save_id: SaveId) -> list[Path]:
        """Return the save's files, and all others in the folders that it has made, such as a tokenizer's."""
        files = {path for path, file in self._tracker.earlier_files.items() if file.save == save_id}
        save = next((save for save in replay_saves(self._tracker.entries) if save.id == save_id), None)
        folders = [] if save is None else save.created_folders
        # The first save may have made the whole output folder, in which later ones lie too.
        others = self._tracker.earlier_files.keys() - files
        for folder in folders:
            if any(file.is_relative_to(folder) for file in files):
                files.update(set(kept_files.files_of(folder)) - others)
        return sorted(file for file in files if reads.is_file(file) and not reads.is_link(file))

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Let one of the node's ranks do the work, in case the files have to be copied."""
        handle = open_append(self._tracker.ledger.node_dir / "preserving.lock")
        try:
            with suppress(OSError):  # the file system has no locks
                fcntl.flock(handle, fcntl.LOCK_EX)
            yield
        finally:
            locks.close(handle)

    def on_event(self, event: FileEvent) -> None:
        """Before the script overwrites a file in place, end the hard link through which that would change the copy."""
        if event.operation is not Operation.WRITE or self._guard.disabled:
            return
        with self._guard, suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            status = event.path.lstat()
            if status.st_nlink < 2 or (place := self._find_link(status)) is None:
                return
            creates = not event.flags or event.flags & os.O_CREAT  # a native writer has no flags
            # The script may rely on the file's other names, or write through a descriptor that it has opened earlier.
            is_in_use = status.st_nlink > 2 or event.path in list_files_open_for_writing()
            if creates and not is_in_use and os.access(event.path.parent, os.W_OK):
                event.path.unlink()  # the script creates a new file, so nothing has to be copied
            else:
                place.unlink()
                kept_files.copy(event.path, place)

    def _find_link(self, status: os.stat_result) -> Path | None:
        entries = [entry for entry in self._tracker.ledger.read() if entry["event"] == _PRESERVED]
        folders = {Path(folder) for entry in entries for folder in entry["folders"]}
        places = (place for folder in folders if reads.exists(folder) for place in kept_files.files_of(folder))
        return next((place for place in places if os.path.samestat(place.lstat(), status)), None)


def _keep_file(file: Path, places: Sequence[Path]) -> Path:
    """Prefer a link in either place to a copy, for which the training would have to wait. Raises OSError."""
    with suppress(OSError):
        return kept_files.keep(file, places, kept_files.link)
    return kept_files.keep(file, places, kept_files.copy)
