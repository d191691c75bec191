"""Passes the file operations of a process to its recorder."""

import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from zrun.core.hooks.patches import Patches, acquire, is_on
from zrun.formats.inputs import meaning
from zrun.restart.inputs import callers
from zrun.restart.inputs.launch_notes import LaunchNotes
from zrun.restart.inputs.readings import Reading
from zrun.restart.inputs.recorder import InputRecorder, ProcessOrigin
from zrun.restart.inputs.selection import InputSelection, absolute
from zrun.restart.inputs.steps import Steps
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent, Operation

if TYPE_CHECKING:
    from zrun.watch.rank.context import RankContext

FEATURE: Final = "edited-files"
_ARGUMENT_SUFFIXES: Final = (".py", ".yaml", ".yml", ".toml", ".gin")
"""Such a file on the command line is an input, whether or not Python opens it."""
_COPIERS: Final = frozenset({"shutil", "tarfile", "zipfile", "wandb.sdk.lib.hashutil"})
"""The modules that open a file only to copy, archive or upload it."""
_IMPORTERS: Final = frozenset({"importlib._bootstrap_external", "_frozen_importlib_external"})
"""A module is recorded when it runs, and must not use up the room for settings files before that."""


@dataclass(frozen=True, slots=True)
class Inheritance:
    """What a spawned process needs to go on with its parent's recording."""

    origin: ProcessOrigin
    named: frozenset[str]
    roots: tuple[str, ...]
    is_set_up: bool
    reads_settings: bool


steps: Final = Steps()


class Listener(threading.local):
    """Passes file events to the recorder. Only `_is_busy` differs between threads."""

    _is_busy = False

    def __init__(self, recorder: InputRecorder, *, reads_settings: bool, notes: LaunchNotes | None = None) -> None:
        self.recorder = recorder
        self.notes = notes
        """None in a process that is neither a rank nor forked from one."""
        self.reads_settings = reads_settings

    def on_event(self, event: FileEvent) -> None:
        if self._is_busy:  # an operation of the recorder's, outside the lock
            return
        self._is_busy = True
        try:
            self._pass_on(event)
        finally:
            self._is_busy = False

    def _pass_on(self, event: FileEvent) -> None:
        recorder = self.recorder
        name = str(event.name)
        written_name = event.written_name
        if written_name and self.notes and self.reads_settings and recorder.origin.rank is not None:
            self.notes.note_written(written_name)

        if written_name or event.operation is Operation.MAKE_FOLDER:
            recorder.note_created(written_name or name)

        if event.operation is Operation.EXECUTE:
            recorder.note_executed(name)
        elif event.operation is Operation.MAKE_FOLDER or name.startswith(recorder.origin.node_dir):
            return
        elif event.operation is Operation.COPY:
            recorder.note_copied(name, event.target_name)
        elif event.operation is Operation.MOVE:
            recorder.note_removed(name)
            if not recorder.note_replaced(event.target_name, is_set_up=steps.is_set_up()):
                recorder.note_removed(event.target_name)
                recorder.note_written(event.target_name, is_set_up=steps.is_set_up())
        elif event.is_removal:
            recorder.note_removed(name)
        elif written_name:
            if event.flags & os.O_APPEND or not recorder.note_replaced(name, is_set_up=steps.is_set_up()):
                recorder.note_written(name, is_set_up=steps.is_set_up())
        elif self.reads_settings:
            self._on_read(absolute(name))

    def _on_read(self, file: str) -> None:
        recorder = self.recorder
        selection = recorder.selection
        if selection.is_far(file) and not recorder.may_need(file):
            return
        recorder.look_for_rolling(file)
        if recorder.is_workers_data(file):
            return
        step = steps.count()
        # Without steps of its own, a process that has begun after the set-up is a worker that reads data.
        if not (step or steps.is_set_up()) or (step and file.endswith(".py")) or not recorder.may_need(file):
            return
        # One line may read a folder of samples, and the settings among them.
        site = hash((callers.find_site(), next(filter(file.endswith, meaning.SUFFIXES), "")))
        reading = Reading(site, step, steps.optimizers)
        if recorder.is_data(file, reading) or callers.find_opener() in _COPIERS | _IMPORTERS:
            return
        if selection.needs_own_reader(file) and callers.is_library():
            return

        if file.endswith(".py") or (file in selection.named and not step):
            recorder.note_read(file)
        elif callers.is_zrun():
            return
        else:
            recorder.note_unnamed_read(file, reading)
        recorder.look_for_polling(file, reading)


_listeners: list[Listener] = []
"""Holds this process's listener, once its script has begun."""


def install(patches: Patches, rank: "RankContext | None") -> None:
    steps.rank = rank

    def on_event(event: FileEvent) -> None:
        if _listeners:
            _listeners[0].on_event(event)

    file_stream.subscribe(patches, on_event)


def install_for_settings(patches: Patches, rank: "RankContext") -> None:
    """Launches need the record even if restarts do not look for edits."""
    if not is_on(FEATURE):
        install(patches, rank)


def install_for_named_files(patches: Patches, _rank: "RankContext") -> None:
    def on_event(event: FileEvent) -> None:
        if _listeners and (notes := _listeners[0].notes) and notes.awaits_use:
            notes.note_use(event.written_name or str(event.name), is_write=bool(event.written_name))

    file_stream.subscribe(patches, on_event)


def count_optimizers(patches: Patches, _rank: "RankContext | None") -> None:
    patches.observe("Optimizer.__init__", steps.note_optimizer)


def _after_fork() -> None:
    steps.after_fork()
    if _listeners:
        _listeners[0].recorder.after_fork()


os.register_at_fork(before=steps.is_set_up, after_in_child=_after_fork)


def finish_write_backs(_at_boundary: bool = True) -> None:
    if _listeners and _listeners[0].recorder.awaits_write_back:
        _listeners[0].recorder.finish_write_backs()


def note_saved(file: "str | os.PathLike[str]") -> None:
    """Call before native code writes a file."""
    if _listeners:
        with file_stream.paused():
            _listeners[0].recorder.note_written(os.fsdecode(file), is_set_up=steps.is_set_up())


def writes_to(folder: Path) -> None:
    """Record the output folder of the current training."""
    if _listeners and (notes := _listeners[0].notes):
        notes.note_output(folder)


def current_listener() -> Listener | None:
    return _listeners[0] if _listeners else None


def describe_for_child() -> Inheritance | None:
    if not _listeners:
        return None
    listener = _listeners[0]
    selection = listener.recorder.selection
    return Inheritance(
        listener.recorder.origin.for_child(),
        selection.named,
        selection.roots,
        steps.is_set_up(),
        listener.reads_settings,
    )


def install_in_spawned_child(parent: Inheritance) -> None:
    steps.has_stepped = not parent.is_set_up
    recorder = InputRecorder(parent.origin, InputSelection(parent.named, parent.roots))
    listen(recorder, reads_settings=parent.reads_settings)


def listen(recorder: InputRecorder, *, reads_settings: bool) -> None:
    """Begin to record in a process that is no rank."""
    _listeners[:] = [Listener(recorder, reads_settings=reads_settings)]
    # A worker that may train has the hooks already.
    if steps.rank is None and (patches := acquire(FEATURE)):
        install(patches, None)


def listen_in_rank(recorder: InputRecorder, notes: LaunchNotes) -> None:
    steps.has_stepped = False
    _listeners[:] = [Listener(recorder, reads_settings=is_on("settings-files"), notes=notes)]


def select_inputs(arguments: Sequence[str], more_roots: Sequence[str] = ()) -> InputSelection:
    named = [absolute(name) for name in _list_named_files(arguments)]
    script_folders = [] if arguments[0] == "-m" else [str(Path(named[0]).parent)]
    return InputSelection(named, [absolute("."), *script_folders, *more_roots])


def record_arguments(recorder: InputRecorder, arguments: Sequence[str]) -> None:
    named = [absolute(name) for name in _list_named_files(arguments)]
    # With `-m`, the module is recorded when it runs. A script need not end in `.py`.
    for file in named:
        if file.endswith(_ARGUMENT_SUFFIXES) or (file == named[0] and arguments[0] != "-m"):
            recorder.note_read(file)


def _list_named_files(arguments: Sequence[str]) -> list[str]:
    """Any argument may name a file, as in `a.yaml`, `--config=a.yaml` or `@a.txt`."""
    return [argument.rpartition("=")[2].removeprefix("@") for argument in arguments]
