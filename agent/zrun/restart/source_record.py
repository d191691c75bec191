"""Keeps the *record* of a rank's source files and settings, by which a repeated command recognizes its run.

The record is a JSON file in the run directory, which maps each of those files to its digest.

A script may also rewrite a file that it reads, such as progress.json, and that is no edit. So a file that any rank
writes gets a *result flag*, a small file in the run directory which tells the next attempt to ignore its changes.
"""

import json
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property, partial
from importlib.util import source_from_cache
from pathlib import Path
from typing import Final

from zrun.core import sources
from zrun.core.host import atomic_files
from zrun.core.host.private_files import make_folder, write_text
from zrun.core.host.storage_thread import StorageThread
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.watch.process import file_stream
from zrun.watch.process.own_modules import file_of, is_user_module

MAX_SETTINGS_BYTES: Final = 1 << 20
_MOST_OF_ONE_SUFFIX: Final = 64
"""A script that opens more is loading its data, or writing a series."""
_MOST_SUFFIXES: Final = 32


class FirstFiles:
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
    or lie below the working directory. restart/sources.py reports each file that the script opens.

    `marks_new_files` is set only on rank 0. The others give result flags only to files that exist already, because each
    rank may create many files of its own, such as shards.
    """

    def __init__(self, record: Path, named: Iterable[str] = (), *, marks_new_files: bool = False) -> None:
        self._record = record
        self._marks_new_files = marks_new_files
        self._run = RunFolder(record.parents[1])  # the record is RUN/audit/sources-RANK.json
        self._below_workdir = os.path.join(Path.cwd(), "")  # noqa: PTH118 - with a final slash
        self._named = set(map(_absolute, named))
        self._read_files = FirstFiles()
        self._written_files = FirstFiles()
        self._marked: set[str] = set()
        self._digests: dict[str, str] = {}
        self._seen_modules: set[str] = set()
        self._module_count = 0

    @cached_property
    def _storage(self) -> StorageThread:
        """The thread that does the writing, so that a stalled file system does not hold the script up for long."""
        return StorageThread()

    def move_to(self, record: Path, *, marks_new_files: bool) -> None:
        """Continue in another run directory, and write there what is known so far."""
        self._storage.finish()  # a later write would bring the old directory back
        self._record = record
        self._marks_new_files = marks_new_files
        self._run = RunFolder(record.parents[1])
        self.add(())
        with suppress(OSError):
            for file in tuple(self._marked):
                self._storage.post(partial(_write, self._run.result_flag(file), file))

    def detect_edited_files(self) -> list[str]:
        """Return the files that differ from the previous attempt's record, and keep their new digests for this one."""
        previous = sources.read(self._record)
        self._digests = sources.hash_files(previous)  # the same files, as they are now
        return [
            file
            for file in sources.find_edited_files(previous, self._digests)
            if not reads.exists(self._run.result_flag(file))
        ]

    def note_file_read(self, name: str) -> None:
        """Record a file that the script reads before its first step, if it looks like settings."""
        file = _absolute(name)
        if file.endswith(".pyc"):  # Python does not open the source of a module whose bytecode is cached
            with suppress(ValueError):
                file = source_from_cache(file)
        if file.endswith(".pyc") or not self._may_be_settings(file):
            return
        if not self._read_files.admit(file):
            return  # it was read before, or is one of very many, whose edits then go unreported
        with suppress(OSError):
            path = Path(file)
            is_small_file = reads.is_file(path) and path.stat().st_size <= MAX_SETTINGS_BYTES
            if is_small_file and b"\0" not in path.read_bytes():  # a text file has no null bytes
                self.add([file])

    def _may_be_settings(self, file: str) -> bool:
        """Whether the file may hold the script's settings. Site-packages and hidden folders have those of tools."""
        if file in self._named:
            return True
        if not file.startswith(self._below_workdir) or file.startswith(f"{self._run.root}/"):
            return False
        parts = file.removeprefix(self._below_workdir).split("/")
        return not any(part.startswith(".") or part in ("site-packages", "__pycache__") for part in parts)

    def note_file_written(self, name: str) -> None:
        """Give a result flag to a file that the script writes."""
        file = _absolute(name)
        # A change to a module that is in use counts as an edit, even if the script has made it.
        if file.endswith(".py") and any(_absolute(file_of(module) or "") == file for module in list(sys.modules)):
            return
        if file in self._marked:
            return

        with suppress(OSError):
            if file in self._digests or self._admit_unrecorded(file):
                self._marked.add(file)
                self._storage.post(partial(_write, self._run.result_flag(file), file))

    def _admit_unrecorded(self, file: str) -> bool:
        """Return whether a written file that is not in the record gets a result flag.

        It needs one only in case it is recorded as settings later, or by another rank, so their number is limited.
        """
        if not self._may_be_settings(file):
            return False
        may_be_marked = self._marks_new_files or reads.exists(Path(file))
        return may_be_marked and self._written_files.admit(file)

    def writes_to(self, folder: Path) -> None:
        """Note the training's output folder for later launches, in place of any earlier one.

        Its entry in the record has a fixed word instead of a digest, as in {"/project/out": "output"}.
        """
        if self._digests.get(str(folder)) == sources.OUTPUT:
            return
        with file_stream.LOCK:
            self._digests = {file: digest for file, digest in dict(self._digests).items() if digest != sources.OUTPUT}
            if reads.is_folder(folder):
                self._digests[str(folder)] = sources.OUTPUT
            self.add(())  # only to write the record

    def add(self, files: Iterable[str]) -> None:
        """Add the digests of those files that are new to the record, and write it."""
        with file_stream.LOCK, suppress(OSError):  # a full disk is reported by whatever needs it more
            self._digests |= sources.hash_files(file for file in files if file not in self._digests)
            self._storage.post(partial(_replace, self._record, json.dumps(stamp(self._digests))))

    def poll(self, _at_boundary: bool) -> None:
        """Record the user's newly imported modules. Called by both the watcher thread and the training thread."""
        if len(sys.modules) == self._module_count or not file_stream.LOCK.acquire(blocking=False):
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
            file_stream.LOCK.release()


@file_stream.paused()
def _write(path: Path, text: str) -> None:
    make_folder(path.parent)
    write_text(path, text)


@file_stream.paused()
def _replace(path: Path, text: str) -> None:
    make_folder(path.parent)
    atomic_files.write_bytes(path, text.encode(), durable=False)


def _absolute(name: str) -> str:
    try:
        return str(Path(name).absolute())
    except OSError:  # the working directory was removed
        return name
