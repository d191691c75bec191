"""The files that the loop writes and deletes. A resume finds them as a later moment has left them.

The ledger has the first change of each file after each state. That serves a resume in three ways:

- What the set-up replaces or deletes is copied first, and put back.
- A file that was changed after the state is *ahead* until the loop has come to that change again. Reading it is
  refused, and so is an error that it causes. Listing its folder gets a warning, because that is how most scripts
  find their old checkpoints to delete.
- A file that is ahead because it was deleted can be deleted again.

This module must not import torch.
"""

import os
import shutil
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from zrun.capture.refusal import RefusalError
from zrun.capture.saving.logs import is_the_scripts, path_of
from zrun.capture.script import frames
from zrun.formats.script_saves.file_types import Kind
from zrun.restart import script_logs
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.steps.training import training_of

_CHANGED: Final = "loop-file"
"""A ledger event: the loop has changed this file `after` the state of that step. `at` is None if it only adds to it.
`existed` is as before the change."""
_MAX_FILES: Final = 256
"""Between two states, besides checkpoints."""


class _Ahead(NamedTuple):
    step: int
    """The number of steps that were complete at the change."""
    version: tuple[int, int] | None
    """See `_version_of`."""
    existed: bool
    """Before the change."""


class ChangedFiles:
    """One rank's part. A restart calls `protect` before the script runs, `put_back` and `resume`."""

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker
        self._training = training_of(tracker.rank)
        self._id: str | None = None
        """The id of the training whose changes are being recorded."""
        self._state_step = 0
        self._recorded: set[Path] = set()
        self._appended: set[Path] = set()
        self._earlier: list[dict[str, Any]] = []
        self._attempt = 0
        self._copies: dict[Path, Path] = {}
        self._ahead: dict[Path, _Ahead] = {}
        self._refuse: Callable[[RefusalError], NoReturn] | None = None
        self._is_exempt: Callable[[str], bool] = lambda _: False
        tracker.change_listeners.append(self._record)
        script_logs.listeners.append(self._record_log)

    # Recording

    def begin(self, training: str) -> None:
        self._id = training
        self.state_taken()

    def state_taken(self) -> None:
        self._state_step = self._training.step
        self._recorded.clear()

    def end(self) -> None:
        self._id = None
        self._forget_ahead()

    def _record(self, path: Path, kind: Kind | None) -> None:
        if kind or len(self._recorded) < _MAX_FILES:
            self._append(path, self._recorded, self._training.step)

    def _record_log(self, buffer: Any) -> None:
        is_wanted = self._id is not None and "a" in buffer.mode and len(self._appended) < _MAX_FILES
        if is_wanted and (name := path_of(buffer)) is not None:
            self._append(Path(name), self._appended, None)

    def _append(self, path: Path, known: set[Path], step: int | None) -> None:
        is_new = self._id is not None and path not in known
        if is_new and is_the_scripts(str(path)) and not self._tracker.rank.child:
            known.add(path)
            with self._tracker.paused():
                self._tracker.ledger.append(
                    _CHANGED, training=self._id, path=str(path), after=self._state_step, at=step, existed=path.exists()
                )

    # The set-up of a restart

    def protect(self, training: str, attempt: int) -> None:
        """`attempt` is the last that has trained."""
        changes = (entry for entry in self._tracker.entries if entry["event"] == _CHANGED)
        self._earlier = [entry for entry in changes if entry["training"] == training]
        self._attempt = attempt
        self._tracker.change_listeners.append(self._preserve)

    def _preserve(self, root: Path, _kind: object) -> None:
        names = {entry["path"] for entry in self._earlier if f"{entry['path']}/".startswith(f"{root}/")}
        for path in map(Path, names):
            for file in [one for one in path.rglob("*") if one.is_file()] if path.is_dir() else [path]:
                with suppress(OSError):  # the loop has deleted it, or else the tracker warns
                    self._copies[file] = self._tracker.preserve(file, self._attempt)

    def set_up_ended(self) -> None:
        if self._preserve in self._tracker.change_listeners:
            self._tracker.change_listeners.remove(self._preserve)

    def put_back(self, log_sizes: Mapping[str, int]) -> None:
        """Call once the resume is certain. It writes in place, because the script may have a file open."""
        with self._tracker.paused():
            for path, copy in self._copies.items():
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(copy, path)
                if (size := log_sizes.get(str(path))) is not None and size < path.stat().st_size:
                    os.truncate(path, size)

    # After a resume

    def resume(self, step: int, refuse: Callable[[RefusalError], NoReturn], is_exempt: Callable[[str], bool]) -> None:
        """Watch the files that are ahead of the state of `step`. Call it after every rank's `put_back`."""
        later = (one for one in self._earlier if one["at"] is not None and (one["at"] > step or one["after"] >= step))
        for entry in sorted(later, key=lambda entry: -entry["at"]):  # the earliest change counts
            path = Path(entry["path"])
            self._ahead[path] = _Ahead(entry["at"], _version_of(path), entry.get("existed", True))
        self._earlier = []
        if self._ahead:
            self._refuse = refuse
            self._is_exempt = is_exempt
            self._tracker.before_read = self._before_read
            self._tracker.before_listing = self._before_listing
            self._tracker.before_removal = self._before_removal

    def _is_ahead(self, path: Path) -> bool:
        ahead = self._ahead.get(path)
        return ahead is not None and self._training.step <= ahead.step and ahead.version == _version_of(path)

    def _before_read(self, path: Path) -> None:
        """A read of a deleted file fails by itself. A script that expects that is only waiting for a sign."""
        is_wrong = any(map(self._is_ahead, (path, path.parent))) and path.exists()
        if is_wrong and self._refuse is not None and not self._is_exempt(path.name):
            self._refuse(RefusalError(f"the loop reads {path}, which was changed after zrun's state"))
        if all(self._training.step > ahead.step for ahead in self._ahead.values()):
            self._forget_ahead()

    def _before_listing(self, folder: Path) -> None:
        if any(frames.module_of(frame).startswith("importlib") for frame in frames.callers(sys._getframe())):  # noqa: SLF001 - documented
            return
        for path, ahead in self._ahead.items():
            if path.parent == folder and ahead.existed != path.exists() and self._is_ahead(path):
                self._tracker.before_listing = None
                change = "deleted" if ahead.existed else "created"
                what = f"the loop lists {folder}, where {path.name} was {change} after zrun's state"
                self._tracker.rank.warn(f"{what}. The resume is not exact if the training depends on that list")
                return

    def _before_removal(self, path: Path, is_tree: bool) -> None:
        if self._is_ahead(path) and self._ahead[path].version is None:
            (path.mkdir if is_tree else path.touch)(exist_ok=True)

    def _forget_ahead(self) -> None:
        self._tracker.before_read = None
        self._tracker.before_listing = None
        self._tracker.before_removal = None

    def explain(self, error: BaseException | None) -> RefusalError | None:
        """Return a refusal if a file that is ahead has caused the script's error, as when its folder exists already."""
        if not isinstance(error, (FileExistsError, FileNotFoundError)) or not isinstance(error.filename, (str, Path)):
            return None
        named = Path(error.filename).resolve()
        if not any(path.is_relative_to(named) and self._is_ahead(path) for path in self._ahead):
            return None
        return RefusalError(f"the loop fails at {named}, which was changed after zrun's state")


def _version_of(path: Path) -> tuple[int, int] | None:
    """Return what changes when any rank replaces the file, or None if it does not exist."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size
