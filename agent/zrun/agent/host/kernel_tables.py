"""Queries the kernel for memory mappings, open files, sockets, System V segments and file creation times.

Standard library only.
"""

import ctypes
import functools
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.core.host import procfs
from zrun.core.host.procfs import read_or_empty, read_proc

FileId = tuple[int, int]
"""Device and inode."""

_AT_FDCWD: Final = -100
_AT_SYMLINK_NOFOLLOW: Final = 0x100
_STATX_BTIME: Final = 0x800
_STATX_SIZE: Final = 256
_BTIME_OFFSET: Final = 80
"""Offset of stx_btime in struct statx: seconds, then nanoseconds."""
_IPC_RMID: Final = 0
_MAPPED: Final = re.compile(rb"^\S+ \S+ \S+ (\S+):(\S+) ([1-9]\d*)", re.MULTILINE)
_WRITABLE_SHARED: Final = re.compile(rb"^\S+ .w.s \S+ (\S+):(\S+) ([1-9]\d*)", re.MULTILINE)
"""Lines of /proc/PID/maps: addresses, access, offset, device, inode."""
_libc: Final = ctypes.CDLL(None, use_errno=True)


@functools.cache
def reports_exit_status() -> bool:
    """Whether `ProcessStat.exit_status` can be trusted. gVisor always reports 0, which would hide a crash."""
    with subprocess.Popen([sys.executable, "-S", "-c", "raise SystemExit(7)"]) as probe:
        # WNOWAIT leaves the process as a zombie, whose status /proc still shows.
        os.waitid(os.P_PID, probe.pid, os.WEXITED | os.WNOWAIT)
        stat = procfs.read_stat(probe.pid)
    return stat is not None and stat.exit_status != 0


def creation_time(path: Path) -> float:
    """Return a file's creation time in Unix seconds, its ctime if that is not recorded, or 0 if it is gone."""
    buffer = ctypes.create_string_buffer(_STATX_SIZE)
    statx = getattr(_libc, "statx", None)
    if statx is not None:
        statx(_AT_FDCWD, os.fsencode(path), _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, buffer)
    # The struct begins with a mask of the fields that the kernel has filled.
    if int.from_bytes(buffer.raw[:4], sys.byteorder) & _STATX_BTIME:
        seconds = int.from_bytes(buffer.raw[_BTIME_OFFSET : _BTIME_OFFSET + 8], sys.byteorder, signed=True)
        return seconds + int.from_bytes(buffer.raw[_BTIME_OFFSET + 8 : _BTIME_OFFSET + 12], sys.byteorder) / 1e9
    try:
        return path.lstat().st_ctime
    except OSError:
        return 0.0


def shared_writable(pid: int) -> set[FileId]:
    """Return the files that the process has mapped shared and writable."""
    return {_file_id(mapping) for mapping in _WRITABLE_SHARED.finditer(read_proc(pid, "maps"))}


def find_in_use(files: Iterable[FileId], waiting: Callable[[], None]) -> set[FileId]:
    """Return those of `files` that any visible process has mapped or open.

    The scan is slow on a large machine. So it calls `waiting` between processes, for the shim to show that it is alive.
    """
    wanted = set(files)
    needles = [b" %d " % inode for _, inode in wanted]
    in_use: set[FileId] = set()
    for pid in procfs.pids():
        if wanted <= in_use:
            break
        waiting()
        maps = read_proc(pid, "maps")
        if any(needle in maps for needle in needles):  # about 100 times faster than parsing every line
            in_use |= wanted & {_file_id(mapping) for mapping in _MAPPED.finditer(maps)}
        in_use |= wanted & _open_files(pid)
    return in_use


def _file_id(mapping: re.Match[bytes]) -> FileId:
    major, minor, inode = mapping.groups()
    return os.makedev(int(major, 16), int(minor, 16)), int(inode)


def _open_files(pid: int) -> set[FileId]:
    files: set[FileId] = set()
    for path in procfs.list_or_empty(procfs.PROC / str(pid) / "fd"):
        with suppress(OSError):  # closed meanwhile
            status = path.stat()
            files.add((status.st_dev, status.st_ino))
    return files


def unix_sockets(folder: re.Pattern[str], below: Iterable[Path]) -> dict[int, Path]:
    """Map socket inodes to their directories, for direct subdirectories of `below` whose name matches `folder`.

    With the pattern `pymp-.*` below /tmp, the socket /tmp/pymp-a1/listener gives {its inode: /tmp/pymp-a1}.
    """
    lines = read_or_empty(Path("/proc/net/unix")).splitlines()[1:]
    parents = set(below)
    folders: dict[int, Path] = {}
    for line in lines:
        # The last two of the eight columns are the inode and the path, which an unbound socket lacks.
        fields = line.split(None, 7)
        if len(fields) < 8 or not fields[7].startswith("/"):
            continue
        directory = Path(fields[7]).parent
        if directory.parent in parents and folder.fullmatch(directory.name):
            folders[int(fields[6])] = directory
    return folders


@dataclass(frozen=True, slots=True)
class SystemVSegment:
    """A segment of System V shared memory."""

    id: int
    size: int
    creator_pid: int
    attachment_count: int
    uid: int
    changed_unix: float
    """The Unix time of its creation, or of the last change to its attributes."""


def list_system_v() -> list[SystemVSegment]:
    lines = read_or_empty(Path("/proc/sysvipc/shm")).splitlines()
    names = lines[0].split() if lines else []
    rows = [dict(zip(names, map(int, line.split()), strict=False)) for line in lines[1:]]
    return [
        SystemVSegment(row["shmid"], row["size"], row["cpid"], row["nattch"], row["cuid"], float(row["ctime"]))
        for row in rows
    ]


def remove_system_v(segment: int) -> bool:
    return bool(_libc.shmctl(segment, _IPC_RMID, None) == 0)
