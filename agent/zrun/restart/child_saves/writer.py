"""Follows the saves of a process that a rank has started. Nothing here runs before that process calls `torch.save`."""

import json
import os
import sys
from collections import deque
from contextlib import closing
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks import patches
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.formats.script_saves import file_types, history, kept_files
from zrun.formats.script_saves.file_types import Holds
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.child_saves import description
from zrun.restart.child_saves.description import Description
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.file_events import Operation, real_path
from zrun.watch.guard import Guard

_MAX_FILES_BEFORE_WEIGHTS: Final = 8


class _Writer:
    """Enters this process's files in its rank's ledger, once it has saved the weights of the rank's training.

    Until then the files wait, because the process may only prepare data. A save has the rank's step at its first file,
    and the next save begins when the weights or the optimizer are written again.
    """

    def __init__(self, training: Description, guard: Guard) -> None:
        self.has_saved_weights = False
        self._guard = guard
        self._training = training
        self._shapes = {tuple(shape) for shape in training.shapes}
        self._ledger = Ledger(Path(training.node_dir), training.attempt, training.rank)
        self._ledger.listeners.append(self._tell_rank)
        self._waiting: deque[dict[str, Any]] = deque(maxlen=_MAX_FILES_BEFORE_WEIGHTS)
        self._step = 0
        self._holds = Holds(0)
        """Of the current save."""
        self._is_busy = False
        """Its own file operations are not the script's."""

    def saving(self, value: object, path: Path) -> None:
        holds = file_types.contents_of(value, self._shapes)
        if not self._holds or holds & self._holds:
            self._begin_save()
        self._holds |= holds
        if holds:
            self._preserve(path, in_place=True)

        kind = file_types.kind_of_value(value, path)
        self._waiting.append({"path": str(path), "kind": kind, "holds": holds, "new": not path.exists()})
        if Holds.WEIGHTS in holds and not self.has_saved_weights:
            self.has_saved_weights = True
            if follower := patches.acquire("child-files"):
                follower.listen(self._guard.wrap(self._audit))
        while self.has_saved_weights and self._waiting:
            self._ledger.append("written", step=self._step, setup=False, save=None, **self._waiting.popleft())

    def _begin_save(self) -> None:
        with closing(HeartbeatReader(Path(self._training.heartbeat))) as heartbeat:
            step = heartbeat.read().completed
        if step != self._step:
            self._waiting.clear()
        self._step = step
        self._holds = Holds(0)

    def _audit(self, name: str, arguments: tuple[Any, ...]) -> None:
        if self._is_busy or (event := hooks.event_of(name, arguments)) is None:
            return

        if event.operation is Operation.WRITE:
            self._preserve(event.path, in_place=True)
        elif event.target is not None:
            for path in kept_files.files_of(event.path):
                target = event.target / path.relative_to(event.path)
                self._preserve(target, in_place=False)
                is_new = not target.exists()
                self._ledger.append("moved", path=str(path), target=str(target), step=self._step, new=is_new)
        elif event.changes():
            for path in kept_files.files_of(event.path):
                self._preserve(path, in_place=False)
                self._ledger.append("removed", path=str(path), step=self._step)

    def _tell_rank(self, entry: Entry) -> None:
        with Path(self._training.inbox).open("a") as inbox:
            inbox.write(f"{json.dumps(entry)}\n")

    @cached_property
    def _unloaded_files(self) -> history.Files:
        """The files of earlier attempts, unless this one has resumed."""
        attempt = self._training.attempt
        entries = self._ledger.read() if attempt > 1 else []
        if any(entry["attempt"] == attempt and entry["event"] in {"resumed", "warmed-up"} for entry in entries):
            return {}
        return {path: file for path, file in history.replay(entries).items() if file.attempt < attempt}

    def _preserve(self, path: Path, *, in_place: bool) -> None:
        self._is_busy = True
        try:
            file = self._unloaded_files.pop(path, None)
            if file is not None and path.is_file():
                store = Path(env.get(env.RUN_DIR) or self._training.node_dir, kept_files.STORE)
                places = kept_files.places(store, kept_files.name_in(file.attempt, path, Path.cwd()), path.parent)
                kept_files.keep(path, places, *kept_files.means_against(in_place=in_place))
        finally:
            self._is_busy = False


_writers: dict[int, _Writer] = {}
"""By pid, because a fork copies it."""


def report_save(value: object, file: object, guard: Guard) -> None:
    """Call under the `guard` before a `torch.save`, in a process that may be a rank's child."""
    writer = _find_writer(guard)
    if writer is None:
        return
    path = real_path(file) or real_path(getattr(file, "name", None))
    if path is None or path.suffix == ".distcp":  # `async_save` is followed in the rank
        return

    writer.saving(value, path)
    if writer.has_saved_weights and (tracker := hooks.installed()) is not None:
        tracker.rank.child = True  # it was started before the training, and so was taken for a worker that trains


def _find_writer(guard: Guard) -> _Writer | None:
    """Return None in a process that trains or loads data, and if the parent does not train."""
    if _trains_itself():
        return None
    if os.getpid() in _writers:
        return _writers[os.getpid()]

    # Under the start method forkserver, the system's parent is the server.
    parent = sys.modules["multiprocessing"].parent_process()
    training = description.read(os.getppid()) or (parent and description.read(parent.pid))
    if not training or not training.shapes or not Path(training.heartbeat).exists():
        return None
    if sys.modules["torch.utils.data"].get_worker_info():
        return None

    _writers[os.getpid()] = _Writer(training, guard)
    return _writers[os.getpid()]


def _trains_itself() -> bool:
    tracker = hooks.installed()
    if tracker is None or tracker.rank.child:
        return False
    return tracker.resumption.stepped or sys.modules["torch.distributed"].is_initialized()
