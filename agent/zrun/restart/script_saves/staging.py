"""Lets the program write an extra save in a hidden folder, and moves it to its final path once it is complete.

An *extra save* is a checkpoint that the program writes at zrun's request. `ExtraSaves` keeps the list of them. Inside
its `pause_file_tracking()`, file operations are zrun's own, and are not recorded as the script's.
"""

import os
import secrets
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from zrun.core.host.atomic_files import fsync_folder
from zrun.core.storage import moves, reads
from zrun.formats.script_saves.kept_files import files_of
from zrun.restart.script_saves import partial_saves
from zrun.restart.script_saves.extra_saves import ExtraSaves, name_of
from zrun.restart.script_saves.scratch_folders import leads_node


class Staging:
    """One extra save on its way to `target`. Every rank has one, with the same names.

    The program writes to `path`, which lacks the target's suffix, so that a search for `*.ckpt` does not find it.
    Once all ranks have written, rank 0 calls `publish`. The others then call `publish_own`, which has an effect only
    on a node that does not share the folder with rank 0.
    """

    def __init__(self, extras: ExtraSaves, target: Path) -> None:
        self._extras = extras
        self.target = target.absolute()
        self._real_target = Path(name_of(target))
        """The target, with the symbolic links in its parent directories resolved."""
        self.folder = extras.scratch.name_in(self._real_target.parent, "unfinished")
        """The hidden folder, which lies beside the target."""
        self.path = self.folder / target.stem
        self.when_published: list[Callable[[], object]] = []
        """Callbacks that need the files under their final name. Hooks add them, and the caller runs them."""

    def obstacle(self) -> str:
        """Return why the save cannot go to its target, or "" if it can."""
        try:
            is_taken = reads.exists(self.target, follow_links=False)
        except OSError as error:
            return f"zrun cannot tell whether {self.target} exists: {error}"
        # Only an earlier extra save whose files are unchanged may be replaced.
        if is_taken and self._extras.find_reason_to_keep(self.target):
            return f"{self.target} exists already, and zrun overwrites no checkpoint"
        return ""

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Surround the program's save, so that the tracker records its files under their final names."""
        if leads_node():
            self._extras.scratch.record(self.folder)  # the next attempt deletes it if a kill leaves it behind
        _current[:] = [self]
        try:
            yield
        finally:
            _current.clear()

    def publish(self, step: int, *, requested: bool, **facts: Any) -> None:
        """Sync the save, record it, and give it its final name. Raises OSError.

        `requested` says that the user has asked for the save. It is stored in the save's record, as are the `facts`.
        """
        if not os.path.lexists(self.path):
            raise FileNotFoundError(f"the program has written nothing to {self.path}")
        with self._extras.pause_file_tracking():
            if self.target in self._extras:  # an earlier attempt has reached this step too
                if obstacle := self.obstacle():
                    raise FileExistsError(obstacle)
                self._extras.scratch.discard(self.target)
                self._extras.rank.say(f"replacing {self.target}, which an earlier attempt saved at zrun's request")
            elif reads.is_folder(self.target):
                self._take_in_strays()

            _sync(self.path)
            self._extras.record(self.target, step, requested=requested, files=self.path, **facts)
            if not moves.try_rename(self.path, self.target):
                self._move_files()
            fsync_folder(self.target.parent)

    def _move_files(self) -> None:
        """Publish file by file, as on a mounted bucket. The guard leaves a note in case a kill interrupts that."""
        with partial_saves.guarding_against_partial_save(self._real_target, self.folder, source=self.path):
            moves.move_files(self.path, self.target)
        # The record tells later whether the files have changed. Update it, because a bucket may give them new times.
        self._extras.record_follow_up(self.target)

    def _take_in_strays(self) -> None:
        """Move into the save any files that the program has written directly to the target, as a subclass may."""
        for stray in list(self.target.iterdir()):
            moves.move(stray, self.path / stray.name)

    def publish_own(self, step: int, *, requested: bool) -> bool:
        """Publish this node's part, and return whether there was one.

        The rename is tried without looking first, because NFS may still show a name that rank 0 has renamed.
        """
        try:
            with self._extras.pause_file_tracking():
                self.path.rename(self.target)
                _sync(self.target)
                self._extras.record(self.target, step, requested=requested)
        except OSError:
            # Another rank has published and recorded the save, and will delete it.
            self._extras.note_other_ranks_save(self.target, step)
            return False
        return True

    def abandon(self) -> None:
        """Discard a save that has failed. Call on every rank.

        If a directory has appeared at the target meanwhile, a resume could take it for a complete checkpoint. It is
        renamed and not deleted, because something other than this save may have written it.
        """
        if self._extras.rank.rank == 0 and reads.is_folder(self.target) and self.target not in self._extras:
            with suppress(OSError), self._extras.pause_file_tracking():
                aside = self.target.with_name(f"unusable-{self.target.name}.{secrets.token_hex(3)}")
                moves.move(self.target, aside)
                self._extras.rank.say(f"{self.target} appeared during a save that failed; renamed to {aside.name}")
        self.clean_up()

    def clean_up(self) -> None:
        with self._extras.pause_file_tracking():
            shutil.rmtree(self.folder, ignore_errors=True)

    def final_name(self, path: Path) -> Path:
        """Return the real path that a file will have once the save is published."""
        return self._real_target / path.relative_to(self.path) if path.is_relative_to(self.path) else path


_current: list[Staging] = []
"""Holds the one Staging that is inside its `writing` block, and is otherwise empty."""


def current() -> Staging | None:
    """Return the extra save that the program is writing, if any."""
    return _current[0] if _current else None


def final_name(path: Path) -> Path:
    return _current[0].final_name(path) if _current else path


def _sync(checkpoint: Path) -> None:
    """Make the checkpoint survive a loss of power, because an older one is about to be deleted."""
    files = [path for path in files_of(checkpoint) if reads.is_file(path)]
    for path in files:
        with path.open("rb") as file:
            os.fsync(file.fileno())
    for folder in {path.parent for path in files}:
        fsync_folder(folder)
