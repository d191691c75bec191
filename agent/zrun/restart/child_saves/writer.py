"""Follows the saves of a process that a rank has started. Nothing here runs before that process saves or loads.

A script may pass its state to a child process, which calls `torch.save` while the training goes on. A restart finds
those files only if they are in the *ledger*, the job's log of saved files, so the child enters them there. As a rank
does, it also preserves an earlier attempt's checkpoint before replacing it, unless this attempt has resumed.

A *series* is the files whose paths differ only in their numbers, such as `ckpt-10.pt` and `ckpt-20.pt`. `Holds` is a
set of the flags WEIGHTS and OPTIMIZER, which say what a saved value contains.
"""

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
from zrun.formats.script_saves import file_types, history, kept_files, saves
from zrun.formats.script_saves.file_types import Holds
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.child_saves import description
from zrun.restart.child_saves.description import Description
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.file_events import Operation, real_path
from zrun.watch.guard import Guard
from zrun.watch.objects import digests
from zrun.watch.steps.training import training_of

_MAX_WAITING_ENTRIES: Final = 16
_WEIGHT_FORMATS: Final = (".safetensors", ".distcp")
"""The ledger does not know what these files hold."""


class _Writer:
    """Enters this process's files in its rank's ledger, once it has saved the weights of the rank's training.

    Until then the files wait, because the process may only prepare data. A save has the rank's step at its first file,
    and the next save begins when the weights or the optimizer are written again.

    A converter or an evaluator saves weights too, but old ones, to which a restart must not return. So:

    - What a fork has inherited has the step of the fork.
    - Once the process has loaded weights from a file, it can only continue a series of saves, and not begin one.
    - Beside the ranks' own checkpoints, weights begin a series only together with an optimizer's state.
    """

    def __init__(self, training: Description, guard: Guard) -> None:
        self.has_saved_weights = False
        self._has_loaded_weights = False
        self._is_followed = False
        """A save of this process is in the ledger, so it is known to write checkpoints."""
        self._guard = guard
        self._training = training
        self._shapes = {tuple(shape) for shape in training.shapes}
        self._ledger = Ledger(Path(training.node_dir), training.attempt, training.rank)
        self._ledger.listeners.append(self._tell_rank)
        self._waiting: deque[tuple[str, dict[str, Any]]] = deque(maxlen=_MAX_WAITING_ENTRIES)
        """The ledger events and their fields that are held back until the save has all that it `_needs`."""
        self._step = 0
        self._holds = Holds(0)
        """The parts of the training state that the current save holds so far."""
        self._needs = Holds.WEIGHTS
        """What the current save must hold before its files are entered."""
        self._is_busy = False
        """It is preserving a file, and those file operations are not the script's."""

    def loaded(self, value: object) -> None:
        if Holds.WEIGHTS in file_types.contents_of(value, self._shapes):
            self._has_loaded_weights = True

    def saving(self, value: object, path: Path) -> None:
        """Follow one `torch.save`. If the ranks save weights too, a child's first files go like this:

        file              the save then holds     and needs   so the ledger gets
        model-10.pt       WEIGHTS                 both        nothing yet, because this may be a converter
        optimizer-10.pt   WEIGHTS and OPTIMIZER   both        both files
        model-20.pt       WEIGHTS (a new save)    nothing     this file, because it continues a series
        """
        holds = file_types.contents_of(value, self._shapes)
        if Holds.WEIGHTS in holds and not self.has_saved_weights:
            self.has_saved_weights = True
            # From now on, also follow this process's other writes, renames and removals.
            if file_hooks := patches.acquire("child-files"):
                file_hooks.listen(self._guard.wrap(self._audit))
        if holds:
            self._preserve(path, in_place=True)
        if self._has_loaded_weights and not self._continues_series(path, holds):
            return

        # This is the first file, or it repeats a part that the current save already has.
        if not self._holds or holds & self._holds:
            self._begin_save(value)
        self._holds |= holds
        if holds == Holds.WEIGHTS and self._ranks_save_weights() and not self._is_in_series(path):
            self._needs = Holds.WEIGHTS | Holds.OPTIMIZER

        kind = file_types.kind_of_value(value, path)
        fields = {"path": str(path), "kind": kind, "holds": holds, "new": not path.exists()}
        # The file is not from the script's set-up. It has no save id, which marks it as saved in the background.
        self._waiting.append(("written", fields | {"setup": False, "save": None}))
        if self._needs in self._holds:
            self._enter_files()

    def _enter_files(self) -> None:
        self._is_followed = True
        while self._waiting:
            event, fields = self._waiting.popleft()
            self._ledger.append(event, step=self._step, **fields)

    def _enter_change(self, event: str, path: Path, **fields: Any) -> None:
        """The rename or removal of a waiting file waits too, so that the ledger keeps their order."""
        fields["path"] = str(path)
        waiting_paths = {entry.get("target", entry["path"]) for _, entry in self._waiting}
        if str(path) in waiting_paths:
            self._waiting.append((event, fields))
        elif self._is_followed:
            self._ledger.append(event, step=self._step, **fields)

    def _begin_save(self, value: object) -> None:
        step = self._step_of(value)
        if step != self._step:
            self._waiting.clear()
        self._step = step
        self._holds = Holds(0)
        self._needs = Holds(0) if self._is_followed else Holds.WEIGHTS

    def _step_of(self, value: object) -> int:
        """Return the step of the saved value: that of the fork if it was inherited, or else the rank's present one."""
        tracker = hooks.installed()
        is_first_save = not self._holds
        if tracker is not None and tracker.resumption.stepped and is_first_save and not _was_sent(value):
            return training_of(tracker.rank).step  # this copy has stood still since the fork

        with closing(HeartbeatReader(Path(self._training.heartbeat))) as heartbeat:
            return heartbeat.read().completed

    def _continues_series(self, path: Path, holds: Holds) -> bool:
        """Return whether the file belongs to the current save, or is named like earlier saves in the background.

        A writer may read its own files back, to check them.
        """
        if self._holds and not holds & self._holds:  # a further file of the current save
            return True
        return self._is_in_series(path)

    def _is_in_series(self, path: Path) -> bool:
        """Return whether `path` is named like a file that was saved in the background. Those have no save id."""
        series = {saves.pattern(entry["path"]) for entry in self._written() if history.save_of(entry) is None}
        return saves.pattern(path) in series

    def _ranks_save_weights(self) -> bool:
        """Return whether the ranks themselves save weights, other than in a file that is named as the best."""
        for entry in self._written():
            path = Path(entry["path"])
            has_weights = Holds.WEIGHTS in Holds(entry.get("holds") or 0) or path.suffix in _WEIGHT_FORMATS
            if has_weights and history.save_of(entry) is not None and not any(saves.named_best(path)):
                return True
        return False

    def _written(self) -> list[Entry]:
        return [entry for entry in self._ledger.read() if entry["event"] == "written" and not entry.get("setup")]

    def _audit(self, name: str, arguments: tuple[Any, ...]) -> None:
        """Follow a Python audit event: preserve what it destroys, and enter a rename or a removal."""
        if self._is_busy or (event := hooks.event_of(name, arguments)) is None:
            return

        if event.operation is Operation.WRITE:
            self._preserve(event.path, in_place=True)
        elif event.target is not None:
            for path in kept_files.files_of(event.path):
                target = event.target / path.relative_to(event.path)
                self._preserve(target, in_place=False)
                self._enter_change("moved", path, target=str(target), new=not target.exists())
        elif event.changes():
            for path in kept_files.files_of(event.path):
                self._preserve(path, in_place=False)
                self._enter_change("removed", path)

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
        """Keep an earlier attempt's file that is about to be destroyed. `in_place` means by writing into it."""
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
"""The writer of this process. It is stored under the pid, because a fork copies this dict."""


def _was_sent(value: object) -> bool:
    """Return whether the value has come through a queue, which moves tensors to shared memory."""
    return any(digests.is_dense(leaf) and leaf.is_shared() for leaf in digests.leaves(value))


def report_load(value: object, guard: Guard) -> None:
    """Call under the `guard` after a `torch.load`, in a process that may be a rank's child."""
    if (writer := _find_writer(guard)) is not None:
        writer.loaded(value)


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
    if sys.modules["torch.utils.data"].get_worker_info() or _trains_itself():
        return None
    if os.getpid() in _writers:
        return _writers[os.getpid()]

    # Under the start method forkserver, the system's parent is the server.
    parent = sys.modules["multiprocessing"].parent_process()
    # A rank that trains leaves a description of its training under its pid.
    training = description.read(os.getppid()) or (parent and description.read(parent.pid))
    if not training or not training.shapes or not Path(training.heartbeat).exists():
        return None

    _writers[os.getpid()] = _Writer(training, guard)
    return _writers[os.getpid()]


def _trains_itself() -> bool:
    tracker = hooks.installed()
    if tracker is None or tracker.rank.child:
        return False
    return tracker.resumption.stepped or sys.modules["torch.distributed"].is_initialized()
