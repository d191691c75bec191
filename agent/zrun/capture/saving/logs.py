"""Finds the logs that a captured loop writes, and measures them for each save.

A restarted script runs its set-up again, where `open("loss.csv", "w")` would wipe the rows of the steps so far. So each
save records the logs' sizes, and the resume puts back what an emptied log held at the saved step.

The `Tracker` reports the script's file operations. Later attempts learn from its ledger which logs to protect from
their set-up.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from zrun.capture.saving import script_logs
from zrun.core.strings.formatting import format_list
from zrun.restart.script_saves.own_files import is_the_scripts
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.process.file_events import FileEvent, Operation

LOG: Final = "loop-log"
"""A ledger event: the script adds to this file."""
_MAX_LOGS: Final = 256
"""Further logs are not entered in the ledger, so a restart does not know them as logs to protect."""
_MAX_MEASURED: Final = 64
"""A save has no size for further logs. If a resume puts one back, it keeps its rows from after the saved step."""


def open_files() -> dict[Any, str]:
    """Return the path of each of the script's files that are open for adding to them."""
    paths = {buffer: path_of(buffer) for buffer in script_logs.open_buffers()}
    return {buffer: path for buffer, path in paths.items() if path is not None}


def path_of(buffer: Any) -> str | None:
    """Return the absolute path of an open file, or None unless it is one of the script's."""
    if isinstance(buffer.name, int):  # it was opened from a descriptor
        return None
    path = os.path.abspath(os.fsdecode(buffer.name))  # noqa: PTH100 - resolving links at each open would be slow
    return path if is_the_scripts(path) else None


class Logs:
    """The files that the loop adds to: those that are open now, and those that it has ever opened for appending."""

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker
        self._appended: set[str] = set()
        """The paths that were opened with mode "a". A script may close its log after each row."""
        self._paths_in_ledger: set[str] = set()
        tracker.listeners.append(self._on_event)

    def _on_event(self, event: FileEvent) -> None:
        may_add_log = event.operation is Operation.LOG_OPENED and len(self._appended) < _MAX_LOGS
        if may_add_log and "a" in event.buffer.mode and (path := path_of(event.buffer)) is not None:
            self._appended.add(path)

    def record_and_measure(self) -> dict[str, int]:
        """Enter the logs in the ledger, and return their sizes.

        At most `_MAX_MEASURED` are measured. Logs that the script has emptied come first, because a restart would empty
        them again.
        """
        writers = open_files()
        logs = {*self._appended, *writers.values()}
        if len(self._paths_in_ledger) < _MAX_LOGS:
            for path in logs - self._paths_in_ledger:
                self._paths_in_ledger.add(path)
                self._tracker.ledger.append(LOG, path=path)

        emptied_first = sorted(logs, key=lambda path: (path not in self._tracker.appends.emptied_paths, path))
        measured = emptied_first[:_MAX_MEASURED]
        for buffer, path in writers.items():
            if path in measured:
                buffer.flush()
        return {path: size for path in measured if (size := _size_of(path)) >= 0}

    def follow_after_resume(self, sizes: Mapping[str, int]) -> None:
        """Follow the saved logs again, and name those that have grown since the save.

        They are not cut back to their saved size, because other jobs may write to them too.
        """
        self._appended.update(sizes)
        if longer := sorted(path for path, size in sizes.items() if _size_of(path) > size):
            self._tracker.rank.say(f"the repeated steps may appear twice in {format_list(longer, 3)}")


def _size_of(path: str) -> int:
    """Return -1 if the file is missing."""
    try:
        return Path(path).stat().st_size
    except OSError:
        return -1
