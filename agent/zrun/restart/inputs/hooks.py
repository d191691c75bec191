"""Compares the job's inputs with their record before the script runs, and then records what the process uses."""

import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from zrun.core import env
from zrun.core.diagnosis.risks import FILES_EDITED
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches, acquire, is_on
from zrun.core.storage import reads
from zrun.core.strings.commands import quote_command
from zrun.core.strings.formatting import format_list
from zrun.formats.inputs import record
from zrun.formats.inputs.comparison import InputChanges, find_changes
from zrun.formats.inputs.record import Entry
from zrun.formats.inputs.summary import InputSummary, hash_changed, summarize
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

_FEATURE: Final = "edited-files"
_ARGUMENT_SUFFIXES: Final = (".py", ".yaml", ".yml", ".toml", ".gin")
"""Such a file on the command line is an input, whether or not Python opens it."""
_COPIERS: Final = frozenset({"shutil", "tarfile", "zipfile", "wandb.sdk.lib.hashutil"})
"""The modules that open a file only to copy, archive or upload it."""
_IMPORTERS: Final = frozenset({"importlib._bootstrap_external", "_frozen_importlib_external"})
"""A module is recorded when it runs, and must not use up the room for settings files before that."""
_HINT: Final = (
    "undo the change, unless it is meant for this job too; then run {resume}. "
    "With --allow-changed code, restarts take the files as they are"
)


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
        if event.written_name and self.notes and self.reads_settings and recorder.origin.rank is not None:
            self.notes.note_written(event.written_name)

        if event.operation is Operation.EXECUTE:
            recorder.note_executed(name)
        elif name.startswith(recorder.origin.node_dir):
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
        elif event.written_name:
            if event.flags & os.O_APPEND or not recorder.note_replaced(name, is_set_up=steps.is_set_up()):
                recorder.note_written(name, is_set_up=steps.is_set_up())
        elif self.reads_settings and not name.endswith(".pyc"):
            self._on_read(absolute(name))

    def _on_read(self, file: str) -> None:
        recorder = self.recorder
        selection = recorder.selection
        step = steps.count()
        # Without steps of its own, a process that has begun after the set-up is a worker that reads data.
        if not (step or steps.is_set_up()) or (step and file.endswith(".py")) or not recorder.may_need(file):
            return
        reading = Reading(callers.find_site(), step, steps.optimizers)
        if recorder.is_data(file, reading) or callers.find_opener() in _COPIERS | _IMPORTERS:
            return
        if selection.needs_own_reader(file) and callers.is_library():
            return

        is_doubtful = bool(step) or selection.is_outside(file) or recorder.is_below_wrapper
        if not is_doubtful or file.endswith(".py") or (file in selection.named and not step):
            recorder.note_read(file)
        elif callers.is_zrun():
            return
        else:
            recorder.note_doubtful_read(file, reading)
        recorder.look_for_polling(file, reading)


_listeners: list[Listener] = []
"""Holds this process's listener, once its script has begun."""
_edited: list[str] = []
"""On a node's first rank, the files that have changed since the previous attempt."""


def install(patches: Patches, rank: "RankContext | None") -> None:
    steps.rank = rank

    def on_event(event: FileEvent) -> None:
        if _listeners:
            _listeners[0].on_event(event)

    file_stream.subscribe(patches, on_event)


def install_for_settings(patches: Patches, rank: "RankContext") -> None:
    """Launches need the record even if restarts do not look for edits."""
    if not is_on(_FEATURE):
        install(patches, rank)


def install_for_named_files(patches: Patches, _rank: "RankContext") -> None:
    def on_event(event: FileEvent) -> None:
        if _listeners and (notes := _listeners[0].notes):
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


def writes_to(folder: Path) -> None:
    """Record the output folder of the current training."""
    if _listeners and (notes := _listeners[0].notes):
        notes.note_output(folder)


def was_edited() -> bool:
    """Whether the script or its settings differ from the previous attempt's. Only a node's first rank knows."""
    return bool(_edited)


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
    if steps.rank is None and (patches := acquire(_FEATURE)):
        install(patches, None)


class Edits:
    """A rank's comparison of its node's files with the record."""

    def __init__(self, rank: "RankContext") -> None:
        self.changes: InputChanges | None = None
        """None if there is no record to compare with, as in a run that an earlier release has stored."""
        self._rank = rank
        self._entries: list[Entry] = []

    @property
    def _has_record(self) -> bool:
        has_place = bool(env.get(env.RUN_DIR) and env.get(env.ATTEMPT_DIR))  # the record lies in the run directory
        return has_place and self._rank.heartbeat is not None

    def check(self, _arguments: Sequence[str] = ()) -> None:
        """End an automatic restart whose inputs have changed. Call before the script is even opened."""
        from zrun.restart.verify.results import end_job  # a spawned worker has no need of it

        rank = self._rank
        if not self._has_record or not is_on(_FEATURE) or rank.attempt <= 1:
            return
        must_be_equal = False
        with Guard("the search for edited files", rank.warn):
            must_be_equal = self._compare()
            if self.changes is not None and self.changes.files:
                # A faster rank may have begun, and have generated a file again. It has then said so in the record.
                must_be_equal = self._compare()
        if self.changes is None or "code" in rank.settings.allow_changed:
            return
        if self.changes.unreadable:
            rank.warn(f"zrun could not read {format_list(self.changes.unreadable, 3)} to look for an edit")
        if must_be_equal and self.changes.files and rank.is_fatal(FILES_EDITED):
            hint = _HINT.format(resume=quote_command("resume", env.get(env.JOB)))
            end_job(rank, FILES_EDITED, _describe(self.changes), hint)

    def _compare(self) -> bool:
        """Set `changes`. Return whether this attempt is an automatic restart of the one that it was compared with."""
        origin = self._locate()
        node_dir = Path(origin.node_dir)
        self.changes = None
        try:
            self._entries = reads.retry(partial(record.read_all, origin.run_dir))
        except OSError as error:
            self._rank.warn(f"zrun could not look for edited files: {error}")
            return False
        requested = max((entry["requested"] for entry in self._entries if entry["attempt"] < origin.attempt), default=0)
        if not requested:
            return False

        for entry in self._entries:
            if (entry["event"], entry["attempt"], entry["node"]) == (record.STARTED, origin.attempt, node_dir.name):
                # The node's scripts have begun.
                self.changes = InputChanges(edited=entry["edited"], written=record.list_written(self._entries))
                return False
        is_automatic = requested == origin.requested
        # What is read in mid-training may belong to one launch, like a file with a process id. A resume does not warn.
        entries = [entry for entry in self._entries if is_automatic or not entry.get("is_late")]
        self.changes = find_changes(entries, requested, node_dir.name, origin.place)
        return is_automatic

    def list_since(self, attempt: int) -> list[str]:
        """Return the files that were edited or deleted after `attempt` had begun, and that the job has taken."""
        starts = (entry for entry in self._entries if entry["event"] == record.STARTED and entry["attempt"] > attempt)
        now = self.changes.files if self.changes else []
        return sorted({*now, *(file for start in starts for file in start["edited"])})

    def begin(self, arguments: Sequence[str]) -> None:
        """Report the edits with which this attempt begins, and start recording. Call just before the script runs."""
        if not self._has_record:
            return
        earlier = self._summarize_record()
        changed_sources = hash_changed(earlier.sources) if self._rank.rank == 0 else {}
        if env.of_rank("LOCAL_RANK", "0") == "0":
            self._report([file for file, digest in changed_sources.items() if digest and file not in earlier.results])

        recorder = InputRecorder(self._locate(), select_inputs(arguments))
        recorder.learn(self._entries)
        recorder.add(record.STARTED, at=time.time(), edited=self.changes.files if self.changes else [])
        if changed_sources or (earlier.output and self._rank.rank == 0):
            recorder.add(record.HASHED, digests=changed_sources)
        record_arguments(recorder, arguments)
        self._rank.join_listeners.insert(0, lambda: recorder.move_to(self._locate()))
        self._rank.pollers.append(finish_write_backs)
        steps.has_stepped = False
        notes = LaunchNotes(recorder, earlier, arguments)
        _listeners[:] = [Listener(recorder, reads_settings=is_on("settings-files"), notes=notes)]

    def _summarize_record(self) -> InputSummary:
        if not self._entries:
            run_dir = self._locate().run_dir
            with suppress(OSError):
                # Before the first attempt, only the launch has written.
                self._entries = record.read_all(run_dir) if self._rank.attempt > 1 else record.read_from(run_dir, 0)[0]
        return summarize(self._entries)

    def _report(self, changed_sources: list[str]) -> None:
        """Report each edit as a risk of the resume. The sources' bytes count where `check` has not compared them."""
        from zrun.restart.verify.results import FoundRisk, Risk  # a spawned worker has no need of it

        _edited[:] = changed_sources
        if self.changes is not None:
            # A script that rewrites a module which it is running gets its restart, and a warning.
            _edited[:] = [*self.changes.files, *filter(self.changes.written.__contains__, changed_sources)]
        if "code" not in self._rank.settings.allow_changed:
            for file in _edited:
                FoundRisk(Risk.CODE_CHANGED, f"{file} was edited since the previous attempt").report(self._rank)

    def _locate(self) -> ProcessOrigin:
        return ProcessOrigin(
            node_dir=str(Path(env.get(env.ATTEMPT_DIR)).parent),
            place=int(env.of_rank("GROUP_RANK") or 0),
            attempt=self._rank.attempt,
            requested=self._rank.settings.requested_attempt or self._rank.attempt,
            rank=self._rank.rank,
        )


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


def _describe(changes: InputChanges) -> str:
    kinds = {"edited": changes.edited, "deleted": changes.deleted}
    parts = [
        f"{format_list(files, 3)} {'was' if len(files) == 1 else 'were'} {verb}"
        for verb, files in kinds.items()
        if files
    ]
    return f"{' and '.join(parts)} while the job ran"


def edits_of(rank: "RankContext") -> Edits:
    return rank.part(Edits)
