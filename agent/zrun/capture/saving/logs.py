"""Knows the script's open files, and gives back to a log what a restart's set-up has emptied."""

import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.strings.formatting import format_list
from zrun.formats.script_saves.ledger import Entry
from zrun.restart import script_logs
from zrun.restart.script_saves.tracker import Tracker

_LOG: Final = "loop-log"
"""A ledger event: the set-up has emptied this file, and the loop adds to it."""
_NOT_THE_SCRIPTS: Final = re.compile(r"/__pycache__/|/\.cache/|/torchinductor_|/\.triton/|^/(dev|proc|sys)/")
_MAX_LOGS: Final = 32
_BLOCK_BYTES: Final = 1 << 20


def is_the_scripts(path: str) -> bool:
    folders = env.select((env.RUN_DIR, env.SPOOL_DIR, env.ATTEMPT_DIR, env.SHM_DIR, env.CHECKPOINT_DIR)).values()
    own = tuple(f"{name}/" for folder in folders for name in (folder, os.path.realpath(folder)))
    return not path.startswith(own) and not _NOT_THE_SCRIPTS.search(path)


def open_files() -> dict[Any, str]:
    """Return the path of each of the script's files that are open for adding to them."""
    found = {buffer: path_of(buffer) for buffer in script_logs.open_buffers()}
    return {buffer: path for buffer, path in found.items() if path is not None}


def path_of(buffer: Any) -> str | None:
    if isinstance(buffer.name, int):
        return None
    path = os.path.abspath(os.fsdecode(buffer.name))  # noqa: PTH100 - as in Appends
    return path if is_the_scripts(path) else None


class Logs:
    """The files that the loop adds to. A state has their sizes.

    A restart copies those that the set-up empties before the script runs. A resume then puts back what they held at the
    saved step. Other logs may have more writers than this job, so they are never cut.
    """

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker
        self._emptied: frozenset[str] = frozenset()
        self._appended: set[str] = set()
        self._known: set[str] = set()
        self._copies: dict[str, Path] = {}
        script_logs.listeners.append(self._opened)

    def _opened(self, buffer: Any) -> None:
        is_new = "a" in buffer.mode and len(self._appended) < _MAX_LOGS * _MAX_LOGS
        if is_new and (path := path_of(buffer)) is not None:
            self._appended.add(path)

    def set_up_ended(self) -> None:
        self._emptied = self._tracker.appends.emptied_paths()

    def sizes(self) -> dict[str, int]:
        """Return the size of each log, and enter the emptied ones in the ledger."""
        writers = open_files()
        logs = sorted({*self._appended, *writers.values()})
        for path in [one for one in logs if one in self._emptied][:_MAX_LOGS]:
            if path not in self._known:
                self._known.add(path)
                self._tracker.ledger.append(_LOG, path=path)
        measured = {*self._known, *logs[:_MAX_LOGS]}
        for buffer, path in writers.items():
            if path in measured:
                buffer.flush()
        found = {}
        for path in measured:
            with suppress(OSError):
                found[path] = Path(path).stat().st_size
        return found

    def preserve(self, entries: Iterable[Entry], attempt: int) -> None:
        """Copy this rank's logs as `attempt` has left them. An earlier copy of that is kept."""
        rank = self._tracker.rank.rank
        for path in {entry["path"] for entry in entries if entry["event"] == _LOG and entry["rank"] == rank}:
            with suppress(OSError), self._tracker.paused():
                self._copies[path] = self._tracker.preserve(Path(path), attempt)

    def put_back(self, sizes: Mapping[str, int]) -> None:
        """Give each log that the set-up has emptied its saved length, and move its writers to the end."""
        for path, size in sizes.items():
            if path not in self._copies or path not in self._emptied:
                continue
            writers = [buffer for buffer, name in open_files().items() if name == path]
            for buffer in writers:
                buffer.flush()
            with self._tracker.paused():
                _copy_start(self._copies[path], path, size)
            for buffer in writers:
                buffer.seek(0, os.SEEK_END)
            self._appended.add(path)
        if longer := sorted(path for path, size in sizes.items() if _size_of(path) > size):
            self._tracker.rank.say(f"the repeated steps may appear twice in {format_list(longer, 3)}")


def _size_of(path: str) -> int:
    try:
        return Path(path).stat().st_size
    except OSError:
        return 0


def _copy_start(source: Path, target: str, size: int) -> None:
    """Copy the first `size` bytes in place, because the script may have the target open."""
    with source.open("rb") as old, os.fdopen(os.open(target, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as new:
        while block := old.read(min(_BLOCK_BYTES, size - new.tell())):
            new.write(block)
        new.truncate()
