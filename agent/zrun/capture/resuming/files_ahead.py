"""Keeps a resumed loop from using files from its own future.

Suppose that zrun's state is of step 100, the script replaces `best.pt` at step 120, and it crashes at step 130. The
resumed script finds a file from its future. The file is *ahead* until the loop has come to that change again.

- If the loop reads a file that is ahead, or fails because of it, zrun refuses the resume. Listing its folder only gets
  a warning, because that is how most scripts find their old checkpoints to delete.
- If the loop deletes a file that the earlier attempt has deleted already, the file is created first, so that the
  deletion succeeds.

This module must not import torch.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from zrun.capture.refusal import RefusalError
from zrun.capture.resuming import exits
from zrun.capture.script import frames
from zrun.core.storage import reads
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.steps.training import training_of


class _Ahead(NamedTuple):
    step: int
    """The number of steps that were complete at the change."""
    version: tuple[int, int] | None
    """The file's modification time and size at the resume, or None if it was missing."""
    existed: bool
    """Whether the file existed before the change."""


class FilesAhead:
    """From `begin` on, checks the script's file operations, until the loop has passed all of the earlier changes."""

    def __init__(self, tracker: Tracker) -> None:
        self.files: dict[Path, _Ahead] = {}
        self.earlier_changes: list[dict[str, Any]] = []
        """The earlier attempts' records of changed files.

        {"path": "best.pt", "at": 120, "after": 100} is a change at step 120, when zrun's latest state was of step 100.
        """
        self._tracker = tracker
        self._training = training_of(tracker.rank)
        self._refuse: Callable[[RefusalError], NoReturn] | None = None
        self._is_exempt: Callable[[str], bool] = lambda _: False
        """Tells whether `checkpoint.transient` covers a file's name. The loop may read such a file at any time."""
        self._has_warned = False

    def begin(self, step: int, refuse: Callable[[RefusalError], NoReturn], is_exempt: Callable[[str], bool]) -> None:
        """Watch the files that are ahead of the state of `step`. Call it once all ranks have put their files back."""
        # Old releases also recorded log files, without a step. Those never count as ahead.
        changes = (entry for entry in self.earlier_changes if entry["at"] is not None)
        # A change `at` a later step is ahead. A change at `step` itself may have come before or after the state was
        # taken. It is ahead if the latest state before it, `after`, was already that of `step`.
        later = (entry for entry in changes if entry["at"] > step or entry["after"] >= step)
        # Go from the latest change to the earliest, so that each file ends up with its earliest.
        for entry in sorted(later, key=lambda entry: -entry["at"]):
            path = Path(entry["path"])
            self.files[path] = _Ahead(entry["at"], _version_of(path), entry.get("existed", True))
        self.earlier_changes = []
        self._refuse = refuse
        self._is_exempt = is_exempt

    def end(self) -> None:
        self.files = {}

    def _is_ahead(self, path: Path) -> bool:
        """Return whether the file is still as the earlier attempt left it, and the loop has not passed that change."""
        ahead = self.files.get(path)
        return ahead is not None and self._training.step <= ahead.step and ahead.version == _version_of(path)

    def check(self, event: FileEvent) -> None:
        if all(self._training.step > ahead.step for ahead in self.files.values()):
            self.end()
        else:  # ending the attempt now loses only repeated steps
            exits.check_or_fail(self._tracker.rank, self._check, event)

    def _check(self, event: FileEvent) -> None:
        if event.operation is Operation.READ:
            self._before_read(event.path)
        elif event.operation is Operation.LIST and not self._has_warned:
            self._before_listing(event.path)
        elif event.is_removal and self._is_ahead(event.path) and self.files[event.path].version is None:
            # The earlier attempt has deleted the file already, so the loop's deletion would fail.
            event.recreate()

    def _before_read(self, path: Path) -> None:
        """Refuse the resume if the loop reads a file that is ahead.

        A deleted file is not refused here. Either the read fails and `explain` sees the error, or the script expects
        the failure, as when it polls for a file.
        """
        # The change may have been recorded for the file's whole folder.
        reads_future_content = any(map(self._is_ahead, (path, path.parent))) and reads.exists(path)
        if reads_future_content and self._refuse is not None and not self._is_exempt(path.name):
            self._refuse(RefusalError(f"the loop reads {path}, which was changed after zrun's state"))

    def _before_listing(self, folder: Path) -> None:
        # An import lists folders too, which is no concern of the training.
        if any(frames.module_of(frame).startswith("importlib") for frame in frames.callers(sys._getframe())):  # noqa: SLF001 - documented
            return
        for path, ahead in self.files.items():
            # A listing shows only names, so it differs for a created or deleted file, but not for a replaced one.
            if path.parent == folder and ahead.existed != reads.exists(path) and self._is_ahead(path):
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
        # The failed path may be a folder above the file, as when `mkdir("step-120")` meets `step-120/model.pt`.
        with suppress(OSError):  # the script's error stands, and the next attempt tries the state again
            if any(path.is_relative_to(failed_path) and self._is_ahead(path) for path in self.files):
                return RefusalError(f"the loop fails at {failed_path}, which was changed after zrun's state")
        return None


def _version_of(path: Path) -> tuple[int, int] | None:
    """Return what changes when any rank replaces the file, or None if it does not exist. Raises OSError."""
    try:
        status = reads.find_status(path)
    except PermissionError:  # the script cannot read it either
        return None
    return None if status is None else (status.st_mtime_ns, status.st_size)
