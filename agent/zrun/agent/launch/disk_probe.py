"""Probes a directory with a temporary file: write speed, lock support and file system type."""

import fcntl
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

from zrun.core.host.file_system import is_network, kind_of
from zrun.core.host.probe_files import named_probe

_CHUNK: Final = 4 << 20
_MAX_BYTES: Final = 256 << 20
_SHARE: Final = 8
"""Use at most 1/_SHARE of the free space, because running jobs write to the same disk."""
_DURATION_S: Final = 2.0
_LOCK_SCRIPT: Final = """
import fcntl, os, sys
path, kind = sys.argv[1:]
handle = os.open(path, os.O_RDWR)
try:
    (fcntl.flock if kind == "flock" else fcntl.lockf)(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    sys.exit(7)
"""
_LOCKED_EXIT_CODE: Final = 7
"""The script above runs as a second process, and exits with this code if our lock keeps it out."""


def probe_directory(folder: Path) -> dict[str, Any]:
    """Probe `folder` or its nearest existing ancestor. Raises OSError if it is not writable."""
    place = next(candidate for candidate in (folder.absolute(), *folder.absolute().parents) if candidate.is_dir())
    free = shutil.disk_usage(place).free

    with named_probe(place) as (handle, path):
        rate, fsync_s = _measure_writes(handle, min(_MAX_BYTES, free // _SHARE))
        locks = {kind: _does_lock_work(handle, str(path), kind) for kind in ("flock", "posix")}

    return {
        "folder": str(place),
        "free_bytes": free,
        "write_bytes_s": round(rate),
        "fsync_s": round(fsync_s, 5),
        "kind": kind_of(place),
        "network": is_network(place),
        "locks": locks,
    }


def _measure_writes(handle: int, max_bytes: int) -> tuple[float, float]:
    """Return the durable write rate in bytes per second and the latency of a small fsync in seconds."""
    chunk = os.urandom(max(1, min(_CHUNK, max_bytes)))
    began = time.monotonic()
    written_bytes = 0
    while written_bytes < max_bytes and time.monotonic() - began < _DURATION_S:
        written_bytes += os.write(handle, chunk)
    os.fsync(handle)
    write_s = time.monotonic() - began

    os.pwrite(handle, b"zrun", 0)
    sync_began = time.monotonic()
    os.fsync(handle)
    return written_bytes / write_s, time.monotonic() - sync_began


def _does_lock_work(handle: int, name: str, kind: str) -> bool:
    """Whether a lock excludes another process. Without lock support, both get the lock or neither does."""
    lock = fcntl.flock if kind == "flock" else fcntl.lockf
    try:
        lock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    contender = subprocess.run([sys.executable, "-I", "-S", "-c", _LOCK_SCRIPT, name, kind], timeout=60, check=False)
    lock(handle, fcntl.LOCK_UN)
    return contender.returncode == _LOCKED_EXIT_CODE
