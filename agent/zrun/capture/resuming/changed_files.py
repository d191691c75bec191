"""Follows the files that the loop writes and deletes, because a resume takes the variables back but not the files.

Suppose that zrun's state is of step 100, the script replaces `best.pt` at step 120, and it crashes at step 130. The
resumed script finds a file from its future. The file is *ahead* until the loop has come to that change again.

So the first change of each file after each state goes into the *ledger*, a record that later attempts read. It serves a
resume in three ways:

- A file that the restart's set-up replaces or deletes is copied first, and put back. A log gets back what it held at
  the state.
- If the loop reads a file that is ahead, or fails because of it, zrun refuses the resume. Listing its folder only gets
  a warning, because that is how most scripts find their old checkpoints to delete.
- If the loop deletes a file that the earlier attempt has deleted already, the file is created first, so that the
  deletion succeeds.

This module must not import torch.
"""

import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from zrun.capture.refusal import RefusalError
from zrun.capture.saving.logs import LOG, open_files
from zrun.capture.script import frames
from zrun.formats.script_saves import kept_files
from zrun.restart.script_saves.file_events import FileEvent, Operation, is_the_scripts
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.steps.training import training_of

_CHANGED: Final = "loop-file"
"""A ledger event: the loop has changed the file `path` when `at` steps were complete.

`after` is the step of the latest state before the change, and `existed` tells whether the file was there before.
Releases up to 0.4.0 have also entered logs, whose `at` is None.
"""
_MAX_FILES: Final = 256
"""How many files are recorded between two states, besides checkpoints."""


class _Ahead(NamedTuple):
    step: int
    """The number of steps that were complete at the change."""
    version: tuple[int, int] | None
    """The file's modification time and size at the resume, or None if it was missing."""
    existed: bool
    """Whether the file existed before the change."""


class ChangedFiles:
    """Listens to one rank's file operations. Its methods are called in this order:

    protect        in a restart, before the script runs: a file is now copied before the set-up changes it
    set_up_ended   in a restart, at the outermost loop: the copying ends
    put_back       in a restart, once the resume is certain: the copies return
    begin          changes are now recorded in the ledger
    resume         in a restart: operations are now checked, until no file is ahead
    state_taken    after each state: the next change of every file is recorded again
    end            the recording and the checks end
    """

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker
        self._training = training_of(tracker.rank)

        # For the recording
        self._training_id: str | None = None
        """The id of the training whose changes are being recorded."""
        self._state_step = 0
        self._recorded: set[Path] = set()
        """The files whose change has been recorded since the latest state."""

        # For the set-up of a restart
        self._earlier_changes: list[dict[str, Any]] = []
        """The ledger's changes from earlier attempts."""
        self._protected: set[Path] = set()
        """The paths that are copied before the set-up changes them."""
        self._attempt = 0
        self._copies: dict[Path, Path] = {}
        """The path of each preserved file's copy, by the original's path."""

        # For the checks after a resume
        self._ahead: dict[Path, _Ahead] = {}
        self._refuse: Callable[[RefusalError], NoReturn] | None = None
        self._is_exempt: Callable[[str], bool] = lambda _: False
        """Tells whether `checkpoint.transient` covers a file's name. The loop may read such a file at any time."""
        self._has_warned = False
        tracker.listeners.insert(0, self._on_event)

    def _on_event(self, event: FileEvent) -> None:
        if self._ahead:
            self._check(event)
        for path, is_checkpoint in event.changes():
            self._preserve(path)
            if self._training_id is not None and (is_checkpoint or len(self._recorded) < _MAX_FILES):
                self._record(path)

    # Recording

    def begin(self, training_id: str) -> None:
        self._training_id = training_id
        self.state_taken()

    def state_taken(self) -> None:
        self._state_step = self._training.step
        self._recorded.clear()

    def end(self) -> None:
        self._training_id = None
        self._ahead = {}

    def _record(self, path: Path) -> None:
        if path not in self._recorded and is_the_scripts(str(path)):
            self._recorded.add(path)
            steps = {"after": self._state_step, "at": self._training.step}
            self._tracker.ledger.append(
                _CHANGED, training=self._training_id, path=str(path), existed=path.exists(), **steps
            )

    # The set-up of a restart

    def protect(self, training_id: str, attempt: int) -> None:
        """Guard the files of a training against the set-up. `attempt` is the last that has trained."""
        changes = (entry for entry in self._tracker.entries if entry["event"] == _CHANGED)
        self._earlier_changes = [entry for entry in changes if entry["training"] == training_id]
        self._attempt = attempt
        rank = self._tracker.rank.rank
        logs = [entry for entry in self._tracker.entries if entry["event"] == LOG and entry["rank"] == rank]
        self._protected = {Path(entry["path"]) for entry in self._earlier_changes}
        self._protected |= {Path(entry["path"]).resolve() for entry in logs}

    def _preserve(self, root: Path) -> None:
        """Copy the protected files at or below `root`, which is about to change."""
        for path in [protected for protected in self._protected if f"{protected}/".startswith(f"{root}/")]:
            for file in kept_files.files_of(path):
                with suppress(OSError):  # the loop has deleted it, or else the tracker warns
                    self._copies[file] = self._tracker.preserve(file, self._attempt)

    def set_up_ended(self) -> None:
        self._protected = set()

    def put_back(self, log_sizes: Mapping[str, int]) -> None:
        """Restore the files that the set-up has replaced or deleted.

        Call once the resume is certain. The writers of a file continue at its end.
        """
        sizes = {Path(name).resolve(): size for name, size in log_sizes.items()}
        writers = [buffer for buffer, name in open_files().items() if Path(name).resolve() in self._copies]
        for buffer in writers:
            buffer.flush()
        with self._tracker.paused():
            for path, copy in self._copies.items():
                kept_files.copy_back(copy, path, sizes.get(path, sys.maxsize))
        for buffer in writers:
            buffer.seek(0, os.SEEK_END)

    # After a resume

    def resume(self, step: int, refuse: Callable[[RefusalError], NoReturn], is_exempt: Callable[[str], bool]) -> None:
        """Watch the files that are ahead of the state of `step`. Call it after every rank's `put_back`."""
        changes = (entry for entry in self._earlier_changes if entry["at"] is not None)
        # A change `at` a later step is ahead. A change at `step` itself may have come before or after the state was
        # taken. It is ahead if the latest state before it, `after`, was already that of `step`.
        later = (entry for entry in changes if entry["at"] > step or entry["after"] >= step)
        for entry in sorted(later, key=lambda entry: -entry["at"]):  # the earliest change counts
            path = Path(entry["path"])
            self._ahead[path] = _Ahead(entry["at"], _version_of(path), entry.get("existed", True))
        self._earlier_changes = []
        self._refuse = refuse
        self._is_exempt = is_exempt

    def _check(self, event: FileEvent) -> None:
        if all(self._training.step > ahead.step for ahead in self._ahead.values()):
            self._ahead = {}
        elif event.operation is Operation.READ:
            self._before_read(event.path)
        elif event.operation is Operation.LIST and not self._has_warned:
            self._before_listing(event.path)
        elif event.is_removal and self._is_ahead(event.path) and self._ahead[event.path].version is None:
            # The earlier attempt has deleted the file already, so the loop's deletion would fail.
            event.recreate()

    def _is_ahead(self, path: Path) -> bool:
        """Return whether the file is still as the earlier attempt left it, and the loop has not passed that change."""
        ahead = self._ahead.get(path)
        return ahead is not None and self._training.step <= ahead.step and ahead.version == _version_of(path)

    def _before_read(self, path: Path) -> None:
        """Refuse the resume if the loop reads a file that is ahead.

        A deleted file is not refused here. Either the read fails and `explain` sees the error, or the script expects
        the failure, as when it polls for a file.
        """
        is_wrong = any(map(self._is_ahead, (path, path.parent))) and path.exists()
        if is_wrong and self._refuse is not None and not self._is_exempt(path.name):
            self._refuse(RefusalError(f"the loop reads {path}, which was changed after zrun's state"))

    def _before_listing(self, folder: Path) -> None:
        # An import lists folders too, which is no concern of the training.
        if any(frames.module_of(frame).startswith("importlib") for frame in frames.callers(sys._getframe())):  # noqa: SLF001 - documented
            return
        for path, ahead in self._ahead.items():
            if path.parent == folder and ahead.existed != path.exists() and self._is_ahead(path):
                self._has_warned = True
                change = "deleted" if ahead.existed else "created"
                finding = f"the loop lists {folder}, where {path.name} was {change} after zrun's state"
                self._tracker.rank.warn(f"{finding}. The resume is not exact if the training depends on that list")
                return

    def explain(self, error: BaseException | None) -> RefusalError | None:
        """Return a refusal if a file that is ahead has caused the script's error, as when its folder exists already."""
        if not isinstance(error, (FileExistsError, FileNotFoundError)) or not isinstance(error.filename, (str, Path)):
            return None
        failed_path = Path(error.filename).resolve()
        if not any(path.is_relative_to(failed_path) and self._is_ahead(path) for path in self._ahead):
            return None
        return RefusalError(f"the loop fails at {failed_path}, which was changed after zrun's state")


def _version_of(path: Path) -> tuple[int, int] | None:
    """Return what changes when any rank replaces the file, or None if it does not exist."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size
