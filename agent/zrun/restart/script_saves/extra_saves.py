"""Keeps track of the extra saves: the checkpoints that a program has written only because zrun asked for them.

They must neither count towards the program's *rotation* (its limit on the number of checkpoints) nor pile up. So
`record` enters each in the ledger, and the hooks on a rotation skip a path that is `in` ExtraSaves. Once a newer
checkpoint is complete, `superseded_by` lists the needless extra saves, and `delete` removes them.
"""

import glob
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.storage import reads
from zrun.formats.checkpoint import deletion
from zrun.formats.checkpoint.deletion import Occasion, SavedState
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves.digest import take_digest
from zrun.restart.script_saves.extra_record import ExtraRecord, describe_changes, find_rewritten, stamp_of
from zrun.restart.script_saves.inventory import take_inventory
from zrun.restart.script_saves.scratch_folders import ScratchFolders
from zrun.restart.script_saves.user_requests import UserRequests
from zrun.watch.process.file_events import FileEvent
from zrun.watch.rank.context import RankContext

_SAVED: Final = "extra-save"
"""A ledger event: an extra save, with the fields of `ExtraRecord`."""


class ExtraSaves:
    """One rank's view of the job's extra saves, in all attempts. No method is collective.

    A path is an extra save only while it fits its *stamp*: the recorded size and time of its largest file. So one that
    the program overwrites, or that the user renames or copies elsewhere, is theirs from then on.

    zrun deletes an extra save only while it has exactly the recorded files. One to which someone has added files stays,
    and still counts for no rotation of the program.

    A `name` is always a whole path or URL, in the spelling that `name_of` gives it.
    """

    def __init__(self, rank: RankContext) -> None:
        self.rank = rank
        self.training_id = ""
        """Tells the trainings of a script that has several apart. It is "" if the current one is unknown."""
        self.pause_file_tracking: Callable[[], AbstractContextManager[None]] = nullcontext
        """Keeps zrun's own file operations from being taken for the script's."""
        self.file_listeners: list[Callable[[FileEvent], object]] = []
        """The tracker's listeners, kept here so that a save adapter can follow the file operations of its save."""
        self.deleted_paths: set[Path] = set()
        """The extra saves that this process has deleted."""

        self._records: list[ExtraRecord] = []
        self._spared: set[str] = set()
        """The outdated saves that this process has decided to keep. It does not try to delete them again."""
        self.user_requests = UserRequests(rank)

        folder = env.get(env.ATTEMPT_DIR)
        self.ledger = Ledger(Path(folder).parent, rank.attempt, rank.rank, rank.warn) if folder else None
        self.scratch = ScratchFolders(rank, self.ledger)
        """Provides the hidden folders in which saves are written and deleted."""
        rank.join_listeners.append(self._follow_join)

    def _follow_join(self) -> None:
        if self.ledger is not None:
            self.ledger.move_to(Path(env.get(env.ATTEMPT_DIR)).parent, self.rank.rank)

    def take_over(self, earlier: list[Entry]) -> None:
        """Learn the extra saves of the earlier attempts, and delete their hidden folders. Call before the script."""
        self._records = [ExtraRecord.from_entry(entry) for entry in earlier if entry["event"] == _SAVED]
        self._follow_copy(find_rewritten(earlier, _SAVED))
        self.scratch.clear_earlier(earlier)

    def _follow_copy(self, rewritten: set[str]) -> None:
        """Accept the times that a copy of the project has given the saves.

        The `rewritten` ones are the program's, even if it has saved the same content there.
        """
        newest = {record.path: index for index, record in enumerate(self._records) if record.path not in rewritten}
        for index in newest.values():
            with suppress(OSError), self.pause_file_tracking():
                self._records[index] = reads.retry(self._records[index].after_copy)

    # Looking up

    def __contains__(self, path: str | Path) -> bool:
        if not self._records:
            return False
        name = name_of(path)
        return any(record.path == name and record.fits_stamp() for record in self._records)

    def find_reason_to_keep(self, path: str | Path) -> str:
        """Return why a new save must not replace the one at `path`, such as a file that was added there, or ""."""
        changes = describe_changes(name_of(path), self._records)
        return deletion.find_reason_to_keep(SavedState(changes=changes), Occasion.REWRITTEN)

    def in_folder(self, folder: Path) -> Iterator[Path]:
        paths = {Path(record.path) for record in self._records}
        return (path for path in paths if path.parent == folder and path in self)

    def facts_of(self, path: str | Path) -> dict[str, Any] | None:
        """Return the `facts` given to `record` for the newest extra save at `path`, even if that is gone."""
        name = name_of(path)
        return next((record.facts for record in reversed(self._records) if record.path == name), None)

    # Recording

    def take_request(self, step: int) -> bool:
        """Call on rank 0 for a request to save the job's `step`. Returns whether the user has made it."""
        return self.user_requests.receive(step)

    def record(self, path: str | Path, step: int, *, requested: bool, files: Path | None = None, **facts: Any) -> None:
        """Enter an extra save. Raises OSError.

        Args:
            path: Its final path.
            step: The step that it holds.
            requested: The user has asked for it, so a newer checkpoint does not replace it.
            files: Where its files are now, if it has yet to be renamed to `path`.
            facts: Whatever the program's adapter wants to get back from `facts_of`.

        """
        name = name_of(path)
        record = ExtraRecord(
            path=name,
            step=step,
            series=self._series_of(name),
            requested=requested,
            stamp=None if is_remote(name) else stamp_of(files or Path(name)),
            facts=facts,
            files=None,
            digest=None if is_remote(name) else take_digest(files or Path(name), self.pause_file_tracking),
        )
        with suppress(OSError):  # without a list of its files, the save is never deleted
            record = record._replace(files=take_inventory(files or name))
        self._spared.discard(name)
        self._enter(record)

    def record_follow_up(self, path: Path) -> None:
        """Update the record of a save, after the program's callbacks or zrun have added files to it."""
        name = name_of(path)
        record = self._newest_at(name)
        with suppress(OSError), self.pause_file_tracking():
            if (files := take_inventory(name)) != record.files:
                digest = take_digest(Path(name), self.pause_file_tracking)
                self._enter(record._replace(files=files, stamp=stamp_of(Path(name)), digest=digest))

    def _newest_at(self, name: str) -> ExtraRecord:
        newest: ExtraRecord = next(record for record in reversed(self._records) if record.path == name)
        return newest

    def _enter(self, record: ExtraRecord) -> None:
        self._records.append(record)
        if self.ledger is not None:
            self.ledger.append(_SAVED, **record._asdict())

    def note_other_ranks_save(self, path: Path, step: int) -> None:
        """Know of an extra save that another rank has recorded, and will delete."""
        record = ExtraRecord(name_of(path), step, series=None, requested=False, stamp=None, facts={}, files=None)
        self._records.append(record)

    def _series_of(self, name: str) -> str:
        """Return the save's training, or else its parent folder. Only a save of the same series can replace it."""
        return self.training_id or name.rpartition("/")[0]

    # Deleting

    def superseded_by(self, path: str | Path, step: int) -> list[str]:
        """Return the extra saves that are needless once the checkpoint at `path` is complete.

        The newest checkpoint need not have the highest `step`, because a restarted program may be repeating steps.
        """
        newer = name_of(path)
        series = self._series_of(newer)
        superseded_names = []
        newest_records = {record.path: record for record in self._records}
        for name, record in newest_records.items():
            if record.series != series:
                continue  # it belongs to another training or folder
            if record.find_reason_to_keep(step):
                continue  # as when the user has requested it, or its step is beyond `step`
            if name in self._spared:
                continue
            if Path(newer).is_relative_to(name):
                continue  # deleting it would delete the new checkpoint too
            if record.fits_stamp():  # otherwise it is gone, or the program has overwritten it
                superseded_names.append(name)
        return superseded_names

    def delete(self, names: list[str], step: int, delete_remote: Callable[[str], object] | None = None) -> None:
        """Delete those that a save of `step` replaces, and say which went and which stay. A failure is a warning."""
        for name in names:
            try:
                with self.pause_file_tracking():
                    was_deleted = self._try_to_delete(name, step, delete_remote)
                if was_deleted:
                    self.rank.say(f"deleted {name}: it was saved at zrun's request, and a newer checkpoint is complete")
            except FileNotFoundError:
                continue  # the program or another rank was first
            except OSError as error:
                self.rank.warn(f"zrun could not delete {name}, which it had the program save: {error}")

    def _try_to_delete(self, name: str, step: int, delete_remote: Callable[[str], object] | None) -> bool:
        if is_remote(name) and _is_empty_prefix(name):
            return False  # an earlier attempt has deleted it
        changes = describe_changes(name_of(name), self._records)  # such as a file that the user has added
        if reason := self._newest_at(name).find_reason_to_keep(step, changes):
            self._spare(name, reason)
            return False
        if is_remote(name):
            return self._delete_remote(name, delete_remote)
        self._delete_local(Path(name))
        return True

    def _spare(self, name: str, reason: str) -> None:
        self._spared.add(name)
        if os.path.lexists(name) or is_remote(name):
            self.rank.say(f"{name} is outdated but not deleted, because {reason}")

    def _delete_remote(self, url: str, delete: Callable[[str], object] | None) -> bool:
        """Delete a remote save with the program's function, if it has one. Return whether the save is gone."""
        if delete is not None:
            delete(url)
        # Forget it either way. A remote save has no stamp, so its record would otherwise match forever.
        self._records[:] = [record for record in self._records if record.path != url]
        return _is_empty_prefix(url)

    def _delete_local(self, path: Path) -> None:
        self.scratch.discard(path)
        self.deleted_paths.add(path)
        for companion in reads.glob(
            path.parent, f".{glob.escape(path.name)}.zrun-*"
        ):  # ZrunCallback's seal and rank files
            companion.unlink(missing_ok=True)


def extra_saves_of(rank: RankContext) -> ExtraSaves:
    return rank.part(ExtraSaves)


def is_remote(path: str | Path) -> bool:
    return "://" in str(path)


def name_of(path: str | Path) -> str:
    """Return the one spelling of a path. Its last part is not resolved: a link is not the checkpoint that it names."""
    if is_remote(path):
        return str(path)
    absolute = Path(path).absolute()
    return str(Path(os.path.realpath(absolute.parent), absolute.name))


def _is_empty_prefix(url: str) -> bool:
    """Whether the object store is known to have nothing below `url`."""
    with suppress(OSError):
        return not take_inventory(url)
    return False
