"""Keeps the prologue, which a resume runs again, from changing the script's files.

The prologue is the start of an epoch: the code between the top of an outer loop and the next loop.
"""

import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from zrun.capture.refusal import RefusalError
from zrun.capture.resuming import exits
from zrun.capture.saving.logs import open_files, path_of
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list
from zrun.formats.script_saves.file_types import Kind
from zrun.restart.script_saves.own_files import is_the_scripts
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.process.file_events import FileEvent, Operation


class PrologueFiles:
    """From `begin` to `end`, the script repeats code with the weights and variables of a later moment.

    What it adds to its logs is dropped. If it is about to replace or delete a file, or to write a checkpoint, the
    resume is refused before that happens.
    """

    def __init__(self, tracker: Tracker, refuse: Callable[[RefusalError], NoReturn]) -> None:
        self._tracker = tracker
        self._refuse = refuse
        self._created: set[Path] = set()
        """The paths that the repeated prologue has created itself, and so may change freely."""
        self._muted: list[tuple[Any, int]] = []
        """Each file, with a copy of its real descriptor."""
        self._thread = threading.get_ident()

    def begin(self) -> None:
        self._tracker.listeners.insert(0, self._on_event)
        for buffer in open_files():
            self._mute(buffer)

    def end(self) -> None:
        self._tracker.listeners.remove(self._on_event)
        for buffer, real_descriptor in self._muted:
            if not buffer.closed:
                buffer.flush()
                os.dup2(real_descriptor, buffer.fileno(), inheritable=False)
            os.close(real_descriptor)
        self._muted.clear()
        if written := sorted(str(path) for path in self._created if reads.is_file(path)):
            finding = (
                f"the start of the epoch has run again with later weights, and has written {format_list(written, 3)}"
            )
            self._tracker.rank.warn(finding)

    def _on_event(self, event: FileEvent) -> None:
        if threading.get_ident() != self._thread:
            return  # another thread, such as an uploader, is not repeating the prologue
        if event.operation is Operation.LOG_OPENED:
            self._mute(event.buffer)
        exits.check_or_fail(self._tracker.rank, self._check, event)

    def _check(self, event: FileEvent) -> None:
        if event.operation is Operation.WRITE and reads.is_folder(event.path):
            return  # `tempfile.TemporaryFile` opens its folder, and so does tqdm's lock under forkserver
        for path, kind in event.changes():
            self._before_change(path, kind)

    def _mute(self, buffer: Any) -> None:
        """Point an open log at /dev/null until `end`."""
        path = path_of(buffer)
        if path is None or Path(os.path.realpath(path)) in self._created:
            return  # the file is not the script's, or it is new and so cannot get a line twice
        buffer.flush()
        self._muted.append((buffer, os.dup(buffer.fileno())))
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, buffer.fileno(), inheritable=False)
        os.close(nowhere)

    def _before_change(self, path: Path, kind: Kind) -> None:
        if path in self._created or not is_the_scripts(str(path)):
            return
        # An existing file is earlier work, and so is a folder with anything that this prologue has not created.
        if reads.is_file(path) or not self._created.issuperset(reads.list_folder(path)):
            self._refuse(RefusalError(f"the start of the epoch runs again, and would replace or delete {path}"))
        # Kind.STATE marks a checkpoint. Even under a new name, it would hold the wrong weights.
        if kind is Kind.STATE:
            self._refuse(RefusalError(f"the start of the epoch runs again, and would save later weights as {path}"))
        self._created.add(path)
