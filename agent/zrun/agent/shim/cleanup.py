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
from typing import Final, NamedTuple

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
CLOCK_TOLERANCE_S: Final = 1.0
"""Tolerance between the kernel's coarse clock and its tick count since boot."""


class Key(NamedTuple):
    """Distinguishes a file from a later one with the same name."""

    path: str
    device: int
    inode: int

    @property
    def file_id(self) -> kernel_tables.FileId:
        return self.device, self.inode


class Leftovers:
    """Tracks and removes one job's leaked resources.

    Files older than the Unix time `since` predate the job. `seen` maps the job's pids to their start times. `waiting`
    is called periodically during slow scans.

    While the job runs, `register` and `scan` *claim* what its processes use. Once those have gone, `sweep` removes each
    claimed resource that nobody else has open.
    """

    def __init__(self, shm: Path, since: float, seen: Mapping[int, int], waiting: Callable[[], None]) -> None:
        self._keep_alive = waiting
        self._shm = shm
        self._temps = [TEMP]
        self._since = since
        self._start_times = seen
        self._claimed: dict[Key, str] = {}
        """The claimed resources, each with its kind: SEGMENT or FOLDER."""
        self._baseline: set[Key | None] = set()
        """The files that existed at the last baseline, which `scan` never claims."""
        self._scan_counts: dict[Key, int] = {}
        """How many scans have met each unclaimed path. Its owner is sought at the 1st, 2nd, 4th, 8th and so on."""

    def reset_baseline(self, now: float) -> None:
        """Take a baseline after cleanup: nothing that exists now belongs to the job."""
        self._since = now
        self._baseline = {_key(path) for folder in (self._shm, *self._temps) for path in list_or_empty(folder)}
        self._scan_counts.clear()

    def add_temp_dir(self, temp: Path) -> None:
        if temp not in self._temps:
            self._temps.append(temp)

    def register(self, notes: Iterable[SegmentRecord]) -> None:
        """Claim the resources that ranks registered when they created them."""
        for note in notes:
            path = self._shm / note.name
            key = _key(path)
            is_segment = path.parent == self._shm
            # Another inode means that the rank's file is gone, and that somebody has reused its name.
            if key is not None and key.inode == note.inode and (is_segment or SOCKET_DIRS.fullmatch(path.name)):
                self._claimed[key] = SEGMENT if is_segment else FOLDER

    def scan(self, procs: Collection[Proc], *, closely: bool = False) -> None:
        """Claim the resources that the live `procs` are using.

        This is cheap if nothing is unclaimed. With `closely`, every unclaimed path is checked, even if it is not due.
        """
        # Index the unclaimed paths as /proc shows them: a segment by its file id, a folder by its socket's inode.
        segments = {
            key.file_id: key for path in list_or_empty(self._shm) if (key := self._key_to_check(path, closely=closely))
        }
        folders_by_socket = kernel_tables.unix_sockets(SOCKET_DIRS, self._temps)
        sockets = {
            inode: key
            for inode, folder in folders_by_socket.items()
            if (key := self._key_to_check(folder, closely=closely))
        }
        if not segments and not sockets:
            return

        for proc in procs:
            self._keep_alive()
            if segments:
                for file_id in kernel_tables.shared_writable(proc.pid):
                    if file_id in segments:
                        self._claimed[segments[file_id]] = SEGMENT
            if sockets:
                for inode in procfs.sockets_of(proc.pid):
                    if inode in sockets:
                        self._claimed[sockets[inode]] = FOLDER

    def sweep(self, *, has_strays: bool = False) -> tuple[list[str], list[str]]:
        """Clean up after the job's processes have exited. Return descriptions of what was and was not removed.

        With `has_strays`, some of them live on, and keep their resources.
        """
        for path in [*list_or_empty(self._shm), *(entry for temp in self._temps for entry in list_or_empty(temp))]:
            self._claim_by_name(path)
        claimed = {key: kind for key, kind in self._claimed.items() if self._is_removable(key)}
        in_use = kernel_tables.find_in_use((key.file_id for key in claimed), self._keep_alive) if claimed else set()
        if has_strays:
            in_use |= {key.file_id for key in claimed if self._has_living_owner(Path(key.path))}

        removed: list[str] = []
        unremovable: list[str] = []
        for key, kind in claimed.items():
            if key.file_id not in in_use:
                _remove(Path(key.path), kind, removed, unremovable)
        # What is still in use stays claimed, so that a later sweep can remove it.
        self._claimed = {key: kind for key, kind in claimed.items() if key.file_id in in_use}
        removed += self._sweep_system_v()
        return removed, unremovable

    def _has_living_owner(self, path: Path) -> bool:
        """Whether a process is named in the path or listens in it. It need not have the path itself open."""
        if named := NAMED_BY_PID.match(path.name):
            return procfs.is_alive(Proc(int(named[1]), self._start_times.get(int(named[1]), 0)))
        return path in kernel_tables.unix_sockets(SOCKET_DIRS, self._temps).values()

    def _key_to_check(self, path: Path, *, closely: bool) -> Key | None:
        """Return the key of an unclaimed path that is due for a check. Backs off exponentially unless `closely`."""
        key = _key(path)
        if key is None or key in self._claimed:
            return None
        predates_job = key in self._baseline or not self._was_created_during_job(path)
        if predates_job:
            return None

        # Another job's file stays unclaimed forever, and must not cost a search of /proc at every scan.
        scan_count = self._scan_counts[key] = self._scan_counts.get(key, 0) + 1
        is_power_of_two = scan_count & (scan_count - 1) == 0
        return key if closely or is_power_of_two else None

    def _claim_by_name(self, path: Path) -> None:
        """Claim a path such as /dev/shm/torch_4711_..., if process 4711 belonged to the job when it was created."""
        named = NAMED_BY_PID.match(path.name)
        key = _key(path) if named else None
        if named and key is not None and self._made_by(int(named[1]), kernel_tables.creation_time(path)):
            self._claimed.setdefault(key, SEGMENT if path.parent == self._shm else FOLDER)

    def _made_by(self, pid: int, at: float) -> bool:
        """Whether `pid` belonged to the job at time `at`."""
        started = self._start_times.get(pid)
        if started is None or at < procfs.unix_start(started) - CLOCK_TOLERANCE_S:
            return False
        current = procfs.read_stat(pid)
        # If another process has the pid now, the time must lie before that process's start.
        return (
            current is None or current.started == started or at < procfs.unix_start(current.started) - CLOCK_TOLERANCE_S
        )

    def _is_removable(self, key: Key) -> bool:
        path = Path(key.path)
        return _key(path) == key and self._was_created_during_job(path)

    def _was_created_during_job(self, path: Path) -> bool:
        return kernel_tables.creation_time(path) >= self._since - CLOCK_TOLERANCE_S

    def _sweep_system_v(self) -> list[str]:
        removed = []
        for segment in kernel_tables.list_system_v():
            if segment.uid != os.geteuid() or segment.attachment_count:
                continue  # it is another user's, or a live process uses it
            if not self._made_by(segment.creator_pid, segment.changed_unix):
                continue
            if kernel_tables.remove_system_v(segment.id):
                removed.append(f"System V shared memory {segment.id} ({format_size(segment.size)})")
        return removed


def _key(path: Path) -> Key | None:
    """Return the key of a file or directory owned by this user; None for links, devices and anything else."""
    try:
        status = path.lstat()
    except OSError:
        return None
    plain = stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)
    return Key(str(path), status.st_dev, status.st_ino) if plain and status.st_uid == os.geteuid() else None


def _remove(path: Path, kind: str, removed: list[str], unremovable: list[str]) -> None:
    """Remove a resource, and append its description to `removed` or to `unremovable`."""
    size = 0
    with contextlib.suppress(OSError):  # its owner may have removed it during the search for its users
        size = path.lstat().st_size
    if path.is_dir():
        shutil.rmtree(path, ignore_errors=True)
        description = f"{kind} {path}"
    else:
        with contextlib.suppress(OSError):
            path.unlink()
        description = f"{kind} {path} ({format_size(size)})"

    if path.exists():
        unremovable.append(f"{description} cannot be removed")
    else:
        removed.append(description)
