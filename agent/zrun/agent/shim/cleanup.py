"""Removes what a job's dead processes leaked: shared memory, socket directories and System V segments.

A resource must provably belong to the job: a rank registered it, or a job process had it mapped for writing, listened
in it, or has its pid in the name. It must also have been created during the job, belong to this user, and be unused by
any live process. The user's own directories are never searched. Standard library only.
"""

import contextlib
import os
import re
import shutil
import stat
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from zrun.agent.host import kernel_tables
from zrun.core.host import procfs
from zrun.core.host.procfs import Proc, list_or_empty
from zrun.core.ipc.shm_registry import SegmentRecord
from zrun.core.strings.formatting import format_size

NAMED_BY_PID: Final = re.compile(
    r"(?:torch_|__KMP_REGISTERED_LIB_|joblib_memmapping_folder_|sem\.loky-|loky-)(\d+)(?:[_-]|$)"
)
"""Names in which libraries embed the pid of the creating process."""
SOCKET_DIRS: Final = re.compile(r"(?:pymp-|torch-shm-dir-)[^/]+")
"""Temporary folders of Python's multiprocessing and of torch's shared memory manager, each with sockets in it."""
TEMP: Final = Path("/tmp")  # noqa: S108 - the default when TMPDIR is unset
SEGMENT: Final = "shared memory"
FOLDER: Final = "temporary folder"
CLOCKS_S: Final = 1.0
"""Tolerance between the kernel's coarse clock and its tick count since boot."""

Key = tuple[str, int, int]
"""Path, device and inode, which distinguish a file from a later one with the same name."""


class Leftovers:
    """Tracks and removes one job's leaked resources.

    Files older than the Unix time `since` predate the job. `seen` maps the job's pids to their start times. `waiting`
    is called periodically during slow scans.

    While the job runs, `register` and `scan` *claim* what its processes use. Once those have gone, `sweep` removes each
    claimed resource that nobody else has open.
    """

    def __init__(self, shm: Path, since: float, seen: Mapping[int, int], waiting: Callable[[], None]) -> None:
        self._waiting = waiting
        self._shm = shm
        self._temps = [TEMP]
        self._since = since
        self._seen = seen
        self._ours: dict[Key, str] = {}
        self._before: set[Key | None] = set()
        self._examined: dict[Key, int] = {}

    def reset_baseline(self, now: float) -> None:
        """Take a baseline after cleanup: nothing that exists now belongs to the job."""
        self._since = now
        self._before = {_key(path) for folder in (self._shm, *self._temps) for path in list_or_empty(folder)}
        self._examined.clear()

    def add_temp_dir(self, temp: Path) -> None:
        if temp not in self._temps:
            self._temps.append(temp)

    def register(self, notes: Iterable[SegmentRecord]) -> None:
        """Claim the resources that ranks registered when they created them."""
        for note in notes:
            path = self._shm / note.name
            key = _key(path)
            segment = path.parent == self._shm
            if key is not None and key[2] == note.inode and (segment or SOCKET_DIRS.fullmatch(path.name)):
                self._ours[key] = SEGMENT if segment else FOLDER

    def scan(self, procs: Collection[Proc], *, closely: bool = False) -> None:
        """Claim the resources that the live `procs` are using. Cheap if nothing is unclaimed."""
        unclaimed = {
            key[1:]: key for path in list_or_empty(self._shm) if (key := self._unclaimed(path, closely=closely))
        }
        bound = kernel_tables.unix_sockets(SOCKET_DIRS, self._temps)
        sockets = {inode: key for inode, folder in bound.items() if (key := self._unclaimed(folder, closely=closely))}
        for proc in procs if unclaimed or sockets else ():
            self._waiting()
            for place in kernel_tables.shared_writable(proc.pid) if unclaimed else ():
                if place in unclaimed:
                    self._ours[unclaimed[place]] = SEGMENT
            for inode in procfs.sockets_of(proc.pid) if sockets else ():
                if inode in sockets:
                    self._ours[sockets[inode]] = FOLDER

    def sweep(self) -> tuple[list[str], list[str]]:
        """Clean up after all job processes have exited. Return descriptions of what was and was not removed."""
        for path in [*list_or_empty(self._shm), *(entry for temp in self._temps for entry in list_or_empty(temp))]:
            self._claim_by_name(path)
        mine = {key: what for key, what in self._ours.items() if self._is_removable(key)}
        in_use = kernel_tables.find_in_use((key[1:] for key in mine), self._waiting) if mine else set()
        gone = list[str]()
        left = list[str]()
        for key, what in mine.items():
            if key[1:] not in in_use:
                _remove(Path(key[0]), what, gone, left)
        self._ours = {key: what for key, what in mine.items() if key[1:] in in_use}
        gone += self._sweep_system_v()
        return gone, left

    def _unclaimed(self, path: Path, *, closely: bool) -> Key | None:
        """Return the key of an unclaimed path that is due for a check. Backs off exponentially unless `closely`."""
        key = _key(path)
        if key is None or key in self._ours or key in self._before or not self._is_young(path):
            return None
        times = self._examined[key] = self._examined.get(key, 0) + 1
        return key if closely or times & (times - 1) == 0 else None

    def _claim_by_name(self, path: Path) -> None:
        named = NAMED_BY_PID.match(path.name)
        key = _key(path) if named else None
        if named and key is not None and self._made_by(int(named[1]), kernel_tables.creation_time(path)):
            self._ours.setdefault(key, SEGMENT if path.parent == self._shm else FOLDER)

    def _made_by(self, pid: int, at: float) -> bool:
        """Whether `pid` belonged to the job at time `at`."""
        started = self._seen.get(pid)
        if started is None or at < procfs.unix_start(started) - CLOCKS_S:
            return False
        current = procfs.read_stat(pid)
        return current is None or current.started == started or at < procfs.unix_start(current.started) - CLOCKS_S

    def _is_removable(self, key: Key) -> bool:
        path = Path(key[0])
        return _key(path) == key and self._is_young(path)

    def _is_young(self, path: Path) -> bool:
        return kernel_tables.creation_time(path) >= self._since - CLOCKS_S

    def _sweep_system_v(self) -> list[str]:
        return [
            f"System V shared memory {segment.id} ({format_size(segment.size)})"
            for segment in kernel_tables.list_system_v()
            if segment.uid == os.geteuid()
            and not segment.attached
            and self._made_by(segment.creator, segment.changed)
            and kernel_tables.remove_system_v(segment.id)
        ]


def _key(path: Path) -> Key | None:
    """Return the key of a file or directory owned by this user; None for links, devices and anything else."""
    try:
        status = path.lstat()
    except OSError:
        return None
    plain = stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)
    return (str(path), status.st_dev, status.st_ino) if plain and status.st_uid == os.geteuid() else None


def _remove(path: Path, kind: str, gone: list[str], left: list[str]) -> None:
    with contextlib.suppress(OSError):
        size = path.lstat().st_size
    if path.is_dir():
        shutil.rmtree(path, ignore_errors=True)
        description = f"{kind} {path}"
    else:
        with contextlib.suppress(OSError):
            path.unlink()
        description = f"{kind} {path} ({format_size(size)})"
    (left if path.exists() else gone).append(f"{description} cannot be removed" if path.exists() else description)
