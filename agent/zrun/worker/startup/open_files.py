"""Looks after the script's open files, where its process may end without Python's teardown."""

import contextlib
import gc
import io
import os
import stat
import sys
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.host.procfs import list_files_open_for_writing
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.watch.rank.context import spool_folder

BUFFERED_TYPES: Final = frozenset({io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom})


def flush_all() -> None:
    """Flush all open files. They stay open, because exit handlers may still write."""
    # A search of all objects delays the restart by 0.15 s once torch is imported.
    candidates = gc.get_objects() if may_be_incomplete() else [sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__]
    # Avoid isinstance, which reads __class__ and makes some lazy torch objects import large modules.
    files: list[Any] = [candidate for candidate in candidates if type(candidate) in BUFFERED_TYPES]
    for file in files:
        with contextlib.suppress(Exception):  # closed, or a full disk
            if stat.S_ISREG(os.fstat(file.fileno()).st_mode):  # a pipe or socket could block
                file.flush()


def may_be_incomplete() -> bool:
    """Whether the script still has a file open for writing, such as an archive that only its finalizer completes."""
    own_folders = [spool_folder(), env.get(env.SHM_DIR)]
    if run_dir := env.get(env.RUN_DIR):  # the script may write to the rest of it
        own_folders.append(RunFolder(Path(run_dir)).resume_audit_dir)
    own_prefixes = tuple(f"{os.path.realpath(folder)}/" for folder in own_folders if folder)
    try:
        paths = list_files_open_for_writing()
        return any(not str(path).startswith(own_prefixes) and reads.exists(path) for path in paths)
    except OSError:
        return True
