"""Detects edits to the user's source files between two attempts of a job."""

import hashlib
import json
import sys
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host.private_files import make_folder, read_plain, write_text
from zrun.worker.audit.findings import Finding, Risk
from zrun.worker.guard import Guard
from zrun.worker.process.own_modules import file_of, is_user_module
from zrun.worker.rank.context import RankContext

_ARGUMENT_SUFFIXES: Final = (".py", ".yaml", ".yml", ".toml", ".gin")


def record_path(name: str) -> Path | None:
    """Where the audit leaves a record for the next attempt; None without a launcher."""
    folder = env.get(env.RUN_DIR)
    return Path(folder) / "audit" / name if folder else None


class Sources:
    """Records a digest of each of the user's files soon after its import."""

    def __init__(self, record: Path) -> None:
        self._record = record
        self._digests: dict[str, str] = {}
        self._seen: set[str] = set()
        self._module_count = 0
        self._lock = threading.Lock()

    def edited(self) -> list[str]:
        """The files that differ from the previous attempt's record. Missing ones were temporary, or fail to import."""
        try:
            previous = json.loads(read_plain(self._record))
        except (OSError, ValueError):
            return []
        self._digests = _digests(previous)
        return [file for file, digest in self._digests.items() if digest != previous[file]]

    def add(self, files: Iterable[str]) -> None:
        self._digests |= _digests(file for file in files if file not in self._digests)
        with suppress(OSError):  # a full disk is reported by whatever needs it more
            make_folder(self._record.parent)
            temporary = self._record.with_suffix(".tmp")
            write_text(temporary, json.dumps(self._digests))
            temporary.replace(self._record)

    def sweep(self, _moved_on: bool) -> None:
        """Called by both the watcher thread and the training thread."""
        if len(sys.modules) == self._module_count or not self._lock.acquire(blocking=False):
            return
        try:
            names = set(sys.modules)
            new, self._seen, self._module_count = names - self._seen, names, len(names)
            files = [file_of(name) or "" for name in new if is_user_module(name)]
            if files := [file for file in files if file.endswith(".py") and file not in self._digests]:
                self.add(files)
        finally:
            self._lock.release()


def _digests(files: Iterable[str]) -> dict[str, str]:
    found = {}
    for path in map(Path, files):
        with suppress(OSError):
            if path.is_file():
                found[str(path.absolute())] = hashlib.sha256(path.read_bytes()).hexdigest()
    return found


def watch(rank: RankContext, arguments: Sequence[str]) -> None:
    """Report edits and start recording, on the first rank of each node. Call it just before the script runs."""
    record = record_path(f"sources-{rank.rank}.json")
    if record is None or rank.heartbeat is None or env.get("LOCAL_RANK") != "0":
        return
    with Guard("the source file audit", rank.warn):
        sources = Sources(record)
        edited = sources.edited()
        for file in edited if "code" not in rank.settings.allow_changed else ():
            Finding(Risk.CODE_CHANGED, f"{file} was edited since the previous attempt").report(rank)
        sources.add(argument.rpartition("=")[2] for argument in arguments if argument.endswith(_ARGUMENT_SUFFIXES))
        rank.sweepers.append(sources.sweep)
