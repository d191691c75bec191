"""Detects edits to the user's source files and settings between two attempts of a job.

The first rank of each node keeps a *record* in the run directory, which maps each file to its digest. Before the script
runs, `watch` compares the previous attempt's record with the files, and reports each edit. Then `Sources.poll` adds the
modules that the script imports, and the audit hook of `install` passes on the files that it reads and writes.
"""

import json
import os
import sys
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from zrun.core import env, sources
from zrun.core.hooks.patches import Patches
from zrun.core.host.private_files import make_folder, write_text
from zrun.core.host.storage_thread import StorageThread
from zrun.core.run_dir import RunFolder
from zrun.restart.verify.results import FoundRisk, Risk
from zrun.watch.guard import Guard
from zrun.watch.process.own_modules import file_of, is_user_module
from zrun.watch.rank.context import RankContext

_ARGUMENT_SUFFIXES: Final = (".py", ".yaml", ".yml", ".toml", ".gin")
_MAX_SETTINGS_BYTES: Final = 1 << 20
_MOST_OF_ONE_SUFFIX: Final = 64
"""A script that opens more is loading its data, or writing a series."""
_MOST_SUFFIXES: Final = 32


class _FirstFiles:
    """Holds the first few files of each suffix, so that a data set does not crowd out the settings read after it."""

    def __init__(self) -> None:
        self._by_suffix: dict[str, set[str]] = {}

    def admit(self, file: str) -> bool:
        """Add the file if it is new and there is room for it. Return whether it was added."""
        suffix = os.path.splitext(file)[1]  # noqa: PTH122 - called for each file that the script opens
        if suffix not in self._by_suffix and len(self._by_suffix) >= _MOST_SUFFIXES:
            return False
        files = self._by_suffix.setdefault(suffix, set())
        if file in files or len(files) >= _MOST_OF_ONE_SUFFIX:
            return False
        files.add(file)
        return True


class Sources:
    """Records a digest of each of the user's modules soon after its import, and of the script's settings.

    Settings are small text files that the script reads before its first step, if they are `named` on the command line,
    or lie below the working directory. A file that any rank writes is a *result* instead. It gets a *mark* in the run
    directory, so that its changes are not reported as edits. A file that did not exist yet is marked only with
    `marks_new_files`, which is for rank 0, because each rank may write its own shards.

    The script's threads wait for the run directory only while it answers. Writes that meet a stall follow after it.
    """

    def __init__(self, record: Path, named: Iterable[str] = (), *, marks_new_files: bool = False) -> None:
        self._record = record
        self._marks_new_files = marks_new_files
        self._run = RunFolder(record.parents[1])
        self._below_workdir = os.path.join(Path.cwd(), "")  # noqa: PTH118 - with a final slash
        self._named = set(map(_absolute, named))
        self._opened = _FirstFiles()
        self._written = _FirstFiles()
        self._marked: set[str] = set()
        self._digests: dict[str, str] = {}
        self._seen_modules: set[str] = set()
        self._module_count = 0
        self._lock = threading.RLock()

    @cached_property
    def _storage(self) -> StorageThread:
        return StorageThread()

    def edited(self) -> list[str]:
        """Return the files that differ from the previous attempt's record, and keep their new digests for this one."""
        previous = sources.read(self._record)
        self._digests = sources.digests(previous)
        return [file for file in sources.edited(previous, self._digests) if not self._run.result_mark(file).exists()]

    def read(self, name: str) -> None:
        """Record a file that the script reads before its first step, if it looks like settings."""
        file = _absolute(name)
        if not file.endswith(".pyc") and self._may_be_settings(file) and self._opened.admit(file):
            with suppress(OSError):
                path = Path(file)
                if path.is_file() and path.stat().st_size <= _MAX_SETTINGS_BYTES and b"\0" not in path.read_bytes():
                    self.add([file])

    def _may_be_settings(self, file: str) -> bool:
        """Whether the file may hold the script's settings. Site-packages and hidden folders have those of tools."""
        if file in self._named:
            return True
        if not file.startswith(self._below_workdir) or file.startswith(f"{self._run.root}/"):
            return False
        parts = file.removeprefix(self._below_workdir).split("/")
        return not any(part.startswith(".") or part in ("site-packages", "__pycache__") for part in parts)

    def written(self, name: str) -> None:
        """Mark a file that the script writes as a result, whose changes are no edits.

        Running code is never a result.
        """
        file = _absolute(name)
        if file.endswith(".py") and any(_absolute(file_of(module) or "") == file for module in list(sys.modules)):
            return
        if file in self._marked or not (file in self._digests or self._may_be_settings(file)):
            return
        with suppress(OSError):
            if file not in self._digests:
                may_be_marked = self._marks_new_files or Path(file).exists()
                if not may_be_marked or not self._written.admit(file):
                    return
            self._marked.add(file)
            self._storage.post(partial(_write, self._run.result_mark(file), file))

    def writes_to(self, folder: Path) -> None:
        """Note the training's output folder in the record, with OUTPUT for a digest. It replaces any earlier folder."""
        if self._digests.get(str(folder)) != sources.OUTPUT:
            with self._lock:
                self._digests = {
                    file: digest for file, digest in dict(self._digests).items() if digest != sources.OUTPUT
                }
                if folder.is_dir():
                    self._digests[str(folder)] = sources.OUTPUT
                self.add(())  # only to write the record

    def add(self, files: Iterable[str]) -> None:
        with self._lock, suppress(OSError):  # a full disk is reported by whatever needs it more
            self._digests |= sources.digests(file for file in files if file not in self._digests)
            self._storage.post(partial(_replace, self._record, json.dumps(self._digests)))

    def poll(self, _at_boundary: bool) -> None:
        """Record the user's newly imported modules. Called by both the watcher thread and the training thread."""
        if len(sys.modules) == self._module_count or not self._lock.acquire(blocking=False):
            return
        try:
            names = set(sys.modules)
            new_names = names - self._seen_modules
            self._seen_modules = names
            self._module_count = len(names)
            files = [file_of(name) or "" for name in new_names if is_user_module(name)]
            if files := [file for file in files if file.endswith(".py") and file not in self._digests]:
                self.add(files)
        finally:
            self._lock.release()


def _write(path: Path, text: str) -> None:
    make_folder(path.parent)
    write_text(path, text)


def _replace(path: Path, text: str) -> None:
    temporary = path.with_suffix(".tmp")
    _write(temporary, text)
    temporary.replace(path)


def _absolute(name: str) -> str:
    try:
        return str(Path(name).absolute())
    except OSError:  # the working directory was removed
        return name


_watched: list[Sources] = []
"""This rank's `Sources` if it is the first rank of its node, which records the digests."""
_writers: list[Sources] = []
"""This rank's `Sources` on any rank, for marking the files that it writes."""
_edited: list[str] = []


def watch(rank: RankContext, arguments: Sequence[str]) -> None:
    """Report edits and start recording. Call it just before the script runs.

    That is up to the first rank of each node. The others only note which files they write.
    """
    if not env.get(env.RUN_DIR) or rank.heartbeat is None:
        return
    with Guard("the source file audit", rank.warn):
        # Any argument may name a file, as in `a.yaml`, `--config=a.yaml` or `@a.txt`.
        named = [argument.rpartition("=")[2].removeprefix("@") for argument in arguments]
        watched = Sources(sources.locate(Path(env.get(env.RUN_DIR)), rank.rank), named, marks_new_files=rank.rank == 0)
        _writers[:] = [watched]
        if env.of_rank("LOCAL_RANK", "0") != "0":
            return

        edited = watched.edited()
        _edited[:] = edited
        if "code" not in rank.settings.allow_changed:
            for file in edited:
                FoundRisk(Risk.CODE_CHANGED, f"{file} was edited since the previous attempt").report(rank)
        watched.add(name for name in named if name.endswith(_ARGUMENT_SUFFIXES))
        rank.pollers.append(watched.poll)
        _watched[:] = [watched]


def was_edited() -> bool:
    """Whether the script or its settings differ from the previous attempt's. Only a node's first rank knows."""
    return bool(_edited)


def writes_to(folder: Path) -> None:
    """Record the output folder of the current training."""
    for watched in _watched:
        watched.writes_to(folder)


def install(patches: Patches, rank: RankContext) -> None:
    def audit(event: str, args: tuple[Any, ...]) -> None:
        """Handle Python's audit event for an open, with (path, mode, flags), or a rename, with (source, target)."""
        is_open = event == "open"
        if rank.child or not _writers:
            return
        name = args[0] if is_open else args[1]  # the target of a rename
        if not isinstance(name, str | os.PathLike):
            return

        if not is_open or args[2] & (os.O_WRONLY | os.O_RDWR):
            _writers[0].written(os.fsdecode(name))
        elif _watched and rank.heartbeat is not None and not rank.heartbeat.completed():
            _watched[0].read(os.fsdecode(name))

    patches.listen(Guard("the audit of settings files", rank.warn).wrap(audit))
