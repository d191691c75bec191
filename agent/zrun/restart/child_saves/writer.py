"""Follows the saves of a process that a rank has started. Nothing here runs before that process saves or loads.

A script may pass its state to a child process, which calls `torch.save` while the training goes on. A restart finds
those files only if they are in the ledger, so the child enters them there. As a rank does, it also preserves an earlier
attempt's checkpoint before replacing it, unless this attempt has resumed.

`Holds` is a set of the flags WEIGHTS and OPTIMIZER, which say what a saved value contains.
"""

import json
import os
import sys
from collections import deque
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.storage import reads
from zrun.formats.script_saves import file_types, kept_files
from zrun.formats.script_saves.file_types import Holds
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.child_saves import description
from zrun.restart.child_saves.description import Description
from zrun.restart.child_saves.earlier_saves import is_in_series, ranks_save_weights
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.contents import Trained, contents_of
from zrun.restart.script_saves.keeping.child_preserver import ChildPreserver
from zrun.restart.script_saves.resolving import resolve
from zrun.watch.objects import digests
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent, Operation, path_of_file
from zrun.watch.steps.training import training_of

_MAX_WAITING_ENTRIES: Final = 16
"""Beyond this, the oldest waiting entry is dropped, and never reaches the ledger."""
_writers: dict[int, "_Writer"] = {}
"""The writer of this process. It is stored under the pid, because a fork copies this dict."""


def report_load(value: object, guard: Guard) -> None:
    """Call under the `guard` after a `torch.load`, in a process that may be a rank's child."""
    if (writer := _find_writer(guard)) is not None:
        writer.loaded(value)


def report_save(value: object, file: object, guard: Guard) -> None:
    """Call under the `guard` before a `torch.save`, in a process that may be a rank's child."""
    writer = _find_writer(guard)
    if writer is None:
        return
    path = path_of_file(file)
    if path is None:  # a buffer in memory, such as a BytesIO
        return
    if path.suffix == ".distcp":  # a file of torch's `async_save`, which the rank follows itself
        return

    writer.saving(value, path)
    # zrun gives a process that starts before the training the hooks of a rank, because it might train itself. This one
    # has turned out to save for its parent, so tell those hooks that they are in a child.
    if writer.has_saved_weights and (tracker := hooks.installed_tracker()) is not None:
        tracker.rank.is_forked_child = True


def _find_writer(guard: Guard) -> "_Writer | None":
    """Return None in a process that trains or loads data, and if the parent does not train."""
    if sys.modules["torch.utils.data"].get_worker_info() or _trains_itself():
        return None
    if os.getpid() in _writers:
        return _writers[os.getpid()]

    # Under the start method forkserver, the system's parent is the server.
    parent = sys.modules["multiprocessing"].parent_process()
    # A rank that trains leaves a description of its training under its pid.
    training = description.read(os.getppid()) or (parent and description.read(parent.pid))
    # The child needs the weights' shapes to recognize a save, and the rank's heartbeat to tell its step.
    if not training or not training.shapes or not reads.exists(Path(training.heartbeat)):
        return None

    _writers[os.getpid()] = _Writer(training, guard)
    return _writers[os.getpid()]


def _trains_itself() -> bool:
    """Whether this process is set up as a rank, and has made a step or joined a process group."""
    tracker = hooks.installed_tracker()
    if tracker is None or tracker.rank.is_forked_child:
        return False
    return tracker.resumption.has_taken_step or sys.modules["torch.distributed"].is_initialized()


class _Writer:
    """Groups this process's files into saves, and enters those that are checkpoints in its rank's ledger.

    Not every child that calls `torch.save` writes checkpoints, and a restart must not return to the others' files:

    - A child that has saved no weights may just be preparing data. Its files wait until the save has weights.
    - One that saves only weights, while the ranks save them too, may *export* them. Its files wait for an optimizer.
    - One that has loaded weights from a file may *convert* an old checkpoint. Its files are ignored.

    The last two doubts do not apply to a file that continues a *series* in the ledger: paths that differ only in their
    numbers, as `ckpt-10.pt` and `ckpt-20.pt`.
    """

    def __init__(self, training: Description, guard: Guard) -> None:
        self.has_saved_weights = False
        self._has_loaded_weights = False
        self._writes_checkpoints = False
        """A save of this process is in the ledger, so it is known to write checkpoints."""

        self._guard = guard
        self._training = training
        self._shapes = {tuple(shape) for shape in training.shapes}
        """The shapes by which a saved value is recognized as the rank's weights."""
        self._ledger = Ledger(Path(training.node_dir), training.attempt, training.rank)
        self._ledger.listeners.append(self._tell_rank)

        self._waiting: deque[tuple[str, dict[str, Any]]] = deque(maxlen=_MAX_WAITING_ENTRIES)
        """The ledger events and their fields that are held back until the save has all its required parts."""
        self._step = 0
        """The step of the current save."""
        self._saved_parts = Holds(0)
        """The parts of the training state that the current save holds so far."""
        self._required_parts = Holds.WEIGHTS
        """What the current save must hold before its files are entered."""
        self._preserver = ChildPreserver(self._ledger)

    def loaded(self, value: object) -> None:
        if Holds.WEIGHTS in contents_of(value, Trained(self._shapes)):
            self._has_loaded_weights = True

    def saving(self, value: object, path: Path) -> None:
        """Follow one `torch.save`. If the ranks save weights too, a child's first files go like this:

        file              saved parts            required parts   the ledger gets
        model-10.pt       WEIGHTS                both             nothing yet, because this may be an export
        optimizer-10.pt   WEIGHTS, OPTIMIZER     both             both files
        model-20.pt       WEIGHTS (a new save)   none             this file, because it continues a series
        """
        holds = contents_of(value, Trained(self._shapes))
        if Holds.WEIGHTS in holds and not self.has_saved_weights:
            self._on_first_weights()
        if holds:
            # `in_place` says that the file is about to be overwritten, as opposed to renamed over or removed.
            self._preserver.preserve(path, in_place=True)
        if self._may_be_conversion(holds, path):
            return

        if not self._extends_save(holds):
            self._begin_save(value)
        self._saved_parts |= holds
        if self._may_be_export(holds, path):
            self._required_parts = Holds.WEIGHTS | Holds.OPTIMIZER

        self._queue_file(value, holds, path)
        if self._required_parts in self._saved_parts:
            self._enter_files()

    def _on_first_weights(self) -> None:
        """From now on, also follow this process's other writes, renames and removals."""
        self.has_saved_weights = True
        if file_hooks := patches.acquire("child-files"):
            file_stream.subscribe(file_hooks, self._guard.wrap(self._on_event))

    def _may_be_conversion(self, holds: Holds, path: Path) -> bool:
        """Whether the process has loaded weights, and the file at `path` continues neither a save nor a series."""
        return self._has_loaded_weights and not self._extends_save(holds) and not is_in_series(self._ledger, path)

    def _may_be_export(self, holds: Holds, path: Path) -> bool:
        """Whether the file has only weights, while the ranks save weights too, and it continues no series."""
        return holds == Holds.WEIGHTS and ranks_save_weights(self._ledger) and not is_in_series(self._ledger, path)

    def _queue_file(self, value: object, holds: Holds, path: Path) -> None:
        kind = file_types.kind_of_value(value, path)
        fields = {"path": str(path), "kind": kind, "holds": holds, "new": not reads.exists(path)}
        # The file is not from the script's set-up. It has no save id, which marks it as saved in the background.
        self._waiting.append(("written", fields | {"setup": False, "save": None}))

    def _extends_save(self, holds: Holds) -> bool:
        """Return whether a file belongs to the current save: one has begun, and the file repeats none of its parts."""
        return bool(self._saved_parts) and not holds & self._saved_parts

    def _begin_save(self, value: object) -> None:
        """Begin a save at its first file, whose step all its files get. Drop what still waits from another step."""
        step = self._step_of(value)
        if step != self._step:
            self._waiting.clear()
        self._step = step
        self._saved_parts = Holds(0)
        # Until its first checkpoint, the child may just be preparing data. After that, its files need not wait.
        self._required_parts = Holds(0) if self._writes_checkpoints else Holds.WEIGHTS

    def _step_of(self, value: object) -> int:
        """Return the step of the saved value: that of the fork if it was inherited, or else the rank's present one."""
        tracker = hooks.installed_tracker()
        is_first_save = not self._saved_parts
        # A fork during the training has a copy of the rank's tracker, which shows that steps were made. Its first save
        # is of the state that it has inherited, unless the rank has sent it the value since.
        if tracker is not None and tracker.resumption.has_taken_step and is_first_save and not _was_sent(value):
            return training_of(tracker.rank).step  # this copy has stood still since the fork

        with closing(HeartbeatReader(Path(self._training.heartbeat))) as heartbeat:
            return heartbeat.read().completed_step

    def _enter_files(self) -> None:
        self._writes_checkpoints = True
        while self._waiting:
            event, fields = self._waiting.popleft()
            self._ledger.append(event, step=self._step, **fields)

    def _on_event(self, unresolved: FileEvent) -> None:
        """Preserve what the operation destroys, and enter a rename or a removal."""
        if (event := resolve(unresolved)) is None:
            return

        if event.operation is Operation.WRITE:
            self._preserver.preserve(event.path, in_place=True)
        elif event.target is not None:  # a rename of a file or a folder
            for path in kept_files.files_of(event.path):
                target = event.target / path.relative_to(event.path)
                self._preserver.preserve(target, in_place=False)
                self._enter_change("moved", path, target=str(target), new=not reads.exists(target))
        elif event.changes():  # a removal
            for path in kept_files.files_of(event.path):
                self._preserver.preserve(path, in_place=False)
                self._enter_change("removed", path)

    def _enter_change(self, event: str, path: Path, **fields: Any) -> None:
        """The rename or removal of a waiting file waits too, so that the ledger keeps their order."""
        fields["path"] = str(path)
        waiting_paths = {entry.get("target", entry["path"]) for _, entry in self._waiting}
        if str(path) in waiting_paths:
            self._waiting.append((event, fields))
        elif self._writes_checkpoints:
            self._ledger.append(event, step=self._step, **fields)

    def _tell_rank(self, entry: Entry) -> None:
        with Path(self._training.inbox).open("a") as inbox:
            inbox.write(f"{json.dumps(entry)}\n")


def _was_sent(value: object) -> bool:
    """Return whether the value has come through a queue, which moves tensors to shared memory."""
    return any(digests.is_dense(leaf) and leaf.is_shared() for leaf in digests.leaves(value))
