"""Compares the job's inputs with their record before the script runs, and then records what the process uses."""

import os
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zrun.core import env
from zrun.core.diagnosis.risks import FILES_EDITED
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches, acquire, is_on
from zrun.core.ipc.rank_secrets import declared_secrets
from zrun.core.storage import reads
from zrun.core.strings.commands import quote_command
from zrun.core.strings.formatting import format_list
from zrun.restart.edits import callers, copies, late_edits, obstacles, record, serving, versions
from zrun.restart.edits.comparison import InputChanges, find_changes
from zrun.restart.edits.late_edits import LaunchedCode
from zrun.restart.edits.listener import Listener
from zrun.restart.edits.obstacles import NotServableError
from zrun.restart.edits.record import Entry
from zrun.restart.edits.recorder import InputRecorder, ProcessOrigin
from zrun.restart.edits.selection import SETTINGS_SUFFIXES, InputSelection, absolute
from zrun.restart.edits.serving import ServedFiles
from zrun.watch.script_hooks import script_hooks_of

if TYPE_CHECKING:
    from zrun.watch.rank.context import RankContext

_FEATURE: Final = "edited-files"
_COPYING: Final = "module-copies"
_NAMES_OF_SCRIPT: Final = ("__main__", "__mp_main__")
ARGUMENT_SUFFIXES: Final = (".py", *SETTINGS_SUFFIXES)
"""Such a file on the command line is an input, whether or not Python opens it."""


@dataclass(frozen=True, slots=True)
class Inheritance:
    """What a spawned process needs to go on with its parent's recording."""

    origin: ProcessOrigin
    named: frozenset[str]
    roots: tuple[str, ...]
    is_set_up: bool
    reads_settings: bool
    secrets: Sequence[str] | None
    launched: LaunchedCode | None

    @property
    def is_served(self) -> bool:
        return self.launched is not None and bool(self.launched.texts)


class _Steps:
    """Knows whether the training has begun. A child without steps of its own keeps its parent's answer."""

    rank: "RankContext | None" = None
    has_stepped = False

    def is_set_up(self) -> bool:
        if not self.has_stepped and self.rank is not None and self.rank.heartbeat is not None:
            self.has_stepped = bool(self.rank.heartbeat.completed_step())
        return not self.has_stepped


_steps: Final = _Steps()


_listeners: list[Listener] = []
"""Holds this process's listener, once its script has begun."""


def _on_event(event: str, args: tuple[Any, ...]) -> None:
    if _listeners:
        _listeners[0].on_event(event, args)


def install(patches: Patches, rank: "RankContext | None") -> None:
    _steps.rank = rank
    patches.on_audit_events(_on_event)


def install_for_programs(patches: Patches, _rank: "RankContext | None") -> None:
    patches.on_audit_events(_on_event)
    patches.observe("fork_exec", _on_fork_exec)


def _on_fork_exec(*args: Any) -> None:
    """multiprocessing, and its variants such as joblib's, start a process without an audit event."""
    _on_event("fork_exec", args)


def _after_fork() -> None:
    if _listeners:
        _listeners[0].recorder.after_fork()


os.register_at_fork(before=_steps.is_set_up, after_in_child=_after_fork)


def describe_for_child() -> Inheritance | None:
    if not _listeners:
        return None
    listener = _listeners[0]
    selection = listener.recorder.selection
    listener.reaches_workers = True
    return Inheritance(
        listener.recorder.origin,
        selection.named,
        selection.roots,
        _steps.is_set_up(),
        listener.reads_settings,
        listener.recorder.secrets,
        listener.launched,
    )


def install_in_spawned_child(parent: Inheritance) -> None:
    _steps.has_stepped = not parent.is_set_up
    texts = parent.launched.texts if parent.launched else {}
    recorder = InputRecorder(parent.origin, InputSelection(parent.named, parent.roots), parent.secrets, texts)
    # A worker that may train has the hooks already.
    if _steps.rank is None and (patches := acquire(_FEATURE)):
        install(patches, None)
    if patches := acquire(_COPYING):
        install_for_programs(patches, None)
    listener = Listener(
        recorder, _steps.is_set_up, reads_settings=parent.reads_settings, launched=parent.launched, served=_serve(texts)
    )
    _listeners[:] = [listener]
    listener.note_loaded_modules(list(sys.modules))


def _serve(texts: dict[str, bytes]) -> ServedFiles | None:
    if not texts:
        return None
    served = ServedFiles(texts)
    served.install()
    return served


class Edits:
    """A rank's comparison of its node's files with the record."""

    def __init__(self, rank: "RankContext") -> None:
        self.changes: InputChanges | None = None
        """Without the served files. None if there is no record to compare with, as in a run of an earlier release."""
        self.served_digests: dict[str, str] = {}
        self._rank = rank
        self._entries: list[Entry] = []
        self._compared = 0
        """The `requested` of the record that the files were compared with."""
        self._start: Entry | None = None
        """What a faster rank of this node has decided."""
        self._launched: LaunchedCode | None = None
        """Set if this attempt runs the launched code, and so continues that record."""
        self._served: ServedFiles | None = None

    @property
    def _is_on(self) -> bool:
        has_place = bool(env.get(env.RUN_DIR) and env.get(env.ATTEMPT_DIR))  # the record lies in the run directory
        return has_place and self._rank.heartbeat is not None and is_on(_FEATURE)

    @property
    def _request(self) -> int:
        return self._rank.settings.requested_attempt or self._rank.attempt

    def check(self, _arguments: Sequence[str] = ()) -> None:
        """Have a restart run the launched code, or else end an automatic one. Call before the script is even opened."""
        rank = self._rank
        if not self._is_on or rank.attempt <= 1:
            return
        with Guard("the search for edited files", rank.warn):
            self._compare()
            if self.changes is not None and self.changes.files:
                # A faster rank may have begun, and have generated a file again. It has then said so in the record.
                self._compare()
        if self.changes is None or "code" in rank.settings.allow_changed:
            return
        if self.changes.unreadable:
            rank.warn(f"zrun could not read {format_list(self.changes.unreadable, 3)} to look for an edit")

        if self._start is not None:
            self._follow(self._start)
        elif self._is_automatic() or 0 < rank.settings.launched_attempt <= self._compared:
            self._keep_launched_code(self.changes)

    def _compare(self) -> None:
        origin = self._locate()
        node_dir = Path(origin.node_dir)
        self.changes = None
        try:
            self._entries = reads.retry(partial(record.read_all, node_dir.parent))
        except OSError as error:
            self._rank.warn(f"zrun could not look for edited files: {error}")
            return
        earlier = [entry for entry in self._entries if entry["attempt"] < origin.attempt]
        self._compared = max((entry["requested"] for entry in earlier), default=0)
        if not self._compared:
            return

        for entry in self._entries:
            if (entry["event"], entry["attempt"], entry["node"]) == (record.STARTED, origin.attempt, node_dir.name):
                # The node's scripts have begun.
                self._start = entry
                self.changes = InputChanges(edited=entry["edited"], written=record.list_written(self._entries))
                return
        load_copy = partial(copies.load, self._copies_folder)
        self.changes = find_changes(self._entries, self._compared, node_dir.name, origin.place, load_copy)

    @property
    def _copies_folder(self) -> Path:
        return copies.locate(Path(self._locate().node_dir).parent, self._compared)

    def _is_automatic(self) -> bool:
        """Whether this attempt is an automatic restart of one that belongs to the record."""
        return self._compared == self._request or any(
            entry["event"] == record.STARTED
            and entry["attempt"] < self._rank.attempt
            and (entry["requested"], entry.get("request")) == (self._compared, self._request)
            for entry in self._entries
        )

    def _keep_launched_code(self, changes: InputChanges) -> None:
        """If that is impossible, `zrun restart` takes the files as they are."""
        if not changes.files:
            with Guard("the search for edited files", self._rank.warn):
                self._run_launched({})
            return
        try:
            digests = obstacles.choose_digests(changes, self._entries, self._compared)
            self._run_launched(self._fetch_texts(digests))
        except NotServableError as error:
            if self._is_automatic():
                self._end_job(changes, str(error))
        except Exception as error:  # other ranks may be running the copies
            self._end_job(changes, f"zrun could not use its copies ({error})")
        else:
            self.changes = InputChanges(written=changes.written)

    def _fetch_texts(self, digests: dict[str, str]) -> dict[str, bytes]:
        """Raises NotServableError, or OSError."""
        settings = self._rank.settings
        # A captured loop is rewritten from its file, and a rank outside of the job knows of no copies.
        if settings.capture_loop or settings.has_outside_ranks or not (is_on(_COPYING) and is_on(serving.FEATURE)):
            raise NotServableError
        texts = obstacles.load_texts(self._copies_folder, digests)
        if (size := int(env.of_rank("GROUP_WORLD_SIZE") or 1)) > 1:
            origin = self._locate()
            offer = {"event": record.OFFERED, "attempt": origin.attempt, "requested": self._compared}
            obstacles.await_other_nodes(Path(origin.node_dir), offer | {"place": origin.place}, size, self._entries)
        return texts

    def _follow(self, start: Entry) -> None:
        if start["requested"] != self._compared or start["edited"]:
            return
        if not start["served"]:
            with Guard("the search for edited files", self._rank.warn):
                self._run_launched({})
            return
        try:
            self._run_launched(obstacles.load_texts(self._copies_folder, start["served"]))
        except Exception as error:
            self._end_job(InputChanges(edited=list(start["served"])), str(error))

    def _run_launched(self, texts: dict[str, bytes]) -> None:
        rank = self._rank
        origin = replace(self._locate(), requested=self._compared)
        notes = rank.event_writer.path if rank.event_writer else Path(os.devnull)
        self._launched = late_edits.describe_launched_code(self._entries, origin, texts, notes)
        self._served = _serve(texts)
        if self._served is not None:
            self.served_digests = {file: versions.digest_of(content) for file, content in texts.items()}
            script_hooks_of(rank).find_loader = self._served.find_loader

    def _end_job(self, changes: InputChanges, reason: str) -> None:
        from zrun.restart.verify.results import end_job  # a spawned worker has no need of it

        what = f"{_describe(changes)}, and {reason}" if reason else _describe(changes)
        end_job(self._rank, FILES_EDITED, what, late_edits.describe_remedy())

    def list_since(self, attempt: int) -> list[str]:
        """Return the files that were edited or deleted after `attempt` had begun, and that the job has taken."""
        starts = (entry for entry in self._entries if entry["event"] == record.STARTED and entry["attempt"] > attempt)
        now = self.changes.files if self.changes else []
        return sorted({*now, *(file for start in starts for file in start["edited"])})

    def begin(self, arguments: Sequence[str]) -> None:
        """Start recording. Call just before the script runs."""
        if not self._is_on:
            return
        try:
            self._begin(arguments)
        except Exception as error:
            if self.served_digests:  # the workers would run the edit
                self._end_job(
                    InputChanges(edited=list(self.served_digests)), f"zrun could not use its copies ({error})"
                )
            raise

    def _begin(self, arguments: Sequence[str]) -> None:
        rank = self._rank
        origin = self._locate()
        named = [absolute(name) for name in list_named_files(arguments)]
        roots = [absolute("."), *([] if arguments[0] == "-m" else [str(Path(named[0]).parent)])]
        secrets = list(declared_secrets().values()) if is_on(_COPYING) else None
        texts = self._launched.texts if self._launched else {}
        recorder = InputRecorder(origin, InputSelection(named, roots), secrets, texts)
        recorder.learn(self._entries)
        recorder.add(
            record.STARTED,
            at=time.time(),
            edited=self.changes.files if self.changes else [],
            served=self.served_digests,
            runs_launched=self._launched is not None and self.changes is not None and not self.changes.unreadable,
            request=self._request,
            place=origin.place,
        )
        # With `-m`, the module is recorded when it runs. A script need not end in `.py`.
        if arguments[0] != "-m" and named[0].endswith(".py"):
            recorder.note_executed(named[0], callers.MAIN)
        elif arguments[0] != "-m":
            recorder.note_read(named[0])
        for file in named[1:]:
            if file.endswith(ARGUMENT_SUFFIXES):
                recorder.note_read(file)
            elif recorder.admit_opened(file):  # native code may read it
                recorder.note_opened(file)
        rank.join_listeners.insert(0, lambda: recorder.move_to(self._locate()))

        if env.of_rank("LOCAL_RANK", "0") == "0":
            self._announce()
            if origin.requested > self._compared > 1:
                # Slower ranks are still comparing their files with the previous record.
                copies.remove_before(Path(origin.node_dir).parent, self._compared)
        _steps.has_stepped = False
        # `zrun restart` is not refused for an edit, unless that would mix it with launched text.
        launched = self._launched if texts or self._request < rank.attempt else None
        reads_settings = is_on("settings-files")
        _listeners[:] = [
            Listener(recorder, _steps.is_set_up, reads_settings=reads_settings, launched=launched, served=self._served)
        ]

    def note_loaded_modules(self, _arguments: Sequence[str]) -> None:
        """Call after `begin`."""
        if _listeners:
            _listeners[0].note_loaded_modules([name for name in sys.modules if name not in _NAMES_OF_SCRIPT])

    def _announce(self) -> None:
        if self.served_digests and self._rank.rank == 0:
            self._rank.say(self._describe_serving())
        elif self.served_digests:
            self._rank.say_in_log(self._describe_serving())

    def _describe_serving(self) -> str:
        stop, resume = (quote_command(command, env.get(env.JOB)) for command in ("stop", "resume"))
        return (
            f"this restart runs {format_list(list(self.served_digests), 10)} as launched, without your edit; "
            f"{stop} and then {resume} apply it"
        )

    def _locate(self) -> ProcessOrigin:
        return ProcessOrigin(
            node_dir=str(Path(env.get(env.ATTEMPT_DIR)).parent),
            place=int(env.of_rank("GROUP_RANK") or 0),
            attempt=self._rank.attempt,
            requested=self._compared if self._launched else self._request,
        )


def list_named_files(arguments: Sequence[str]) -> list[str]:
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
