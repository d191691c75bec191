"""Reads /proc for ranks and the shim, which cannot depend on psutil. See proc_pid_stat(5)."""

import io
import os
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from stat import S_IWUSR
from typing import Final, NamedTuple

_LONGEST_COMMAND: Final = 60
_PF_EXITING: Final = 0x4
"""A thread's flag, from https://github.com/torvalds/linux/blob/master/include/linux/sched.h."""
PROC: Final = Path("/proc")
TICKS_S: Final = os.sysconf("SC_CLK_TCK")
"""Clock ticks per second, the unit of the times in /proc."""
LISTS_CHILDREN: Final = (PROC / "self" / "task" / str(os.getpid()) / "children").exists()
"""False on kernels built without CONFIG_PROC_CHILDREN."""


def read_proc(pid: int | str, name: str) -> bytes:
    """Return the content of /proc/PID/NAME, which is empty if the process is gone or another user's."""
    try:
        with io.FileIO(f"{PROC}/{pid}/{name}") as file:  # a Path and a buffer would cost more than the read
            return file.readall()
    except OSError:
        return b""


def read_or_empty(file: Path) -> str:
    """Return the text of a file that may be missing or unreadable."""
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""


def read_number(file: Path, name: str) -> int:
    """Return the number on the line that starts with `name`, or 0. For "MemFree:", `MemFree: 512 kB` gives 512."""
    rows = (line.split() for line in read_or_empty(file).splitlines() if name in line)
    return next((int(row[1]) for row in rows if len(row) > 1 and row[0] == name and row[1].isdigit()), 0)


def list_or_empty(folder: Path) -> list[Path]:
    """Return the entries of a directory that may be gone or another user's."""
    try:
        return list(folder.iterdir())
    except OSError:
        return []


def list_files_open_for_writing() -> list[Path]:
    """Return the regular files that this process has open for writing, apart from its standard streams.

    The path of a deleted file ends in " (deleted)". Raises OSError if no descriptor is left for the listing.
    """
    paths = []
    for link in (PROC / "self" / "fd").iterdir():
        with suppress(OSError):  # it was closed
            # A link's mode shows how its file was opened.
            if int(link.name) > 2 and link.lstat().st_mode & S_IWUSR and link.is_file():
                paths.append(link.readlink())
    return paths


@dataclass(frozen=True, slots=True)
class Proc:
    """Identifies a process uniquely: a pid can be reused, but not with the same start time."""

    pid: int
    started: int
    """Clock ticks since boot."""


class ProcessStat(NamedTuple):
    """The fields of /proc/PID/stat that zrun uses."""

    pid: int
    state: str
    """The state of the main thread: R, S, D, T, Z and so on."""
    ppid: int
    started: int
    """Clock ticks since boot. Together with the pid, it identifies a process even if the pid is reused."""
    threads: int
    cpu_s: float
    reaped_cpu_s: float
    """CPU time of the children that the process has waited for."""
    exit_status: int
    """The wait status of a zombie, or of a process that is still exiting."""
    session: int
    is_exiting: bool
    """Whether the main thread has begun its exit in the kernel, which comes after any core dump."""

    @property
    def proc(self) -> Proc:
        return Proc(self.pid, self.started)

    @property
    def alive(self) -> bool:
        """Whether any thread is running. The main thread can be a zombie while others continue."""
        return self.state not in "ZX" or self.threads > 1  # Z is a zombie, and X is dead


def read_stat(pid: int | str = "self") -> ProcessStat | None:
    """Read the status of a process, by default this one. Return None if it does not exist."""
    raw = read_proc(pid, "stat")
    fields = raw.rpartition(b")")[2].split()  # the command name may contain any bytes, including ")"
    if len(fields) < 50:
        return None  # the process is gone, or exited during the read
    # fields[0] is field 3 in the manual page, the first after the command name.
    return ProcessStat(
        pid=int(raw.partition(b" ")[0]),
        state=fields[0].decode("ascii", "replace"),
        ppid=int(fields[1]),
        started=int(fields[19]),
        threads=int(fields[17]),
        # Each sum is the time in user mode plus that in the kernel.
        cpu_s=(int(fields[11]) + int(fields[12])) / TICKS_S,
        reaped_cpu_s=(int(fields[13]) + int(fields[14])) / TICKS_S,
        exit_status=int(fields[49]),
        session=int(fields[3]),
        is_exiting=bool(int(fields[6]) & _PF_EXITING),
    )


def read_threads(pid: int) -> list[ProcessStat]:
    """Return the status of each thread that has not ended. Its `state` and `is_exiting` are that thread's own."""
    stats = (read_stat(f"{pid}/task/{task.name}") for task in list_or_empty(PROC / str(pid) / "task"))
    return [stat for stat in stats if stat is not None and stat.state not in "ZX"]


def pids() -> list[int]:
    return [int(name) for name in os.listdir(PROC) if name.isdigit()]  # noqa: PTH208 - hot path, and only the names are needed


def read_all_stats() -> Iterator[ProcessStat]:
    """Yield the status of every visible process, including zombies."""
    return filter(None, map(read_stat, pids()))


def read_start_time(pid: int | str = "self") -> int:
    """Return `ProcessStat.started`, or 0 if the process or /proc does not exist."""
    stat = read_stat(pid)
    return stat.started if stat else 0


def is_alive(proc: Proc) -> bool:
    """Whether this process, and not a later one with its pid, is running."""
    stat = read_stat(proc.pid)
    return stat is not None and stat.started == proc.started and stat.alive


def this_machine() -> str:
    """Return an identifier of this kernel boot and pid namespace."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"  # noqa: PTH115 - the target is not a path
    except OSError:
        return "unknown"


def environ(pid: int) -> dict[bytes, bytes]:
    """Return a process's initial environment; empty for zombies and other users' processes."""
    pairs = (entry.partition(b"=") for entry in read_proc(pid, "environ").split(b"\0") if entry)
    return {name: value for name, _, value in pairs}


def has_signal(pid: int, mask: str, number: int) -> bool:
    """Whether a signal is in one of a process's masks: SigIgn if it is ignored, or SigCgt if it has a handler."""
    lines = [line for line in read_proc(pid, "status").splitlines() if line.startswith(mask.encode())]
    # A line looks like `SigIgn: 0000000000001000`, in hexadecimal, with the lowest bit for signal 1.
    return any(int(line.split()[1], 16) >> (number - 1) & 1 for line in lines)


def children(pid: int) -> list[int]:
    """Return the direct children of all of the process's threads."""
    if not LISTS_CHILDREN:
        return [stat.pid for stat in read_all_stats() if stat.ppid == pid]
    try:
        tasks = os.listdir(PROC / str(pid) / "task")  # noqa: PTH208 - only the names are needed
    except OSError:
        return []
    return [int(child) for task in tasks for child in read_proc(pid, f"task/{task}/children").split()]


def descendants(pid: int, without: Collection[int] = ()) -> list[int]:
    """Return all descendants of `pid`, including zombies, except the processes `without` and what is below them."""
    all_descendants: list[int] = []
    unvisited = [pid]
    while unvisited:
        child_pids = [child for child in children(unvisited.pop()) if child not in without]
        all_descendants += child_pids
        unvisited += child_pids
    return all_descendants


def ancestors(pid: int) -> list[int]:
    """Return the current ancestors of `pid`, nearest first."""
    lineage: list[int] = []
    # The topmost process has the parent 0. A pid that is reused during the walk could lead in a circle.
    while (stat := read_stat(pid)) is not None and stat.ppid > 0 and stat.ppid not in lineage:
        pid = stat.ppid
        lineage.append(pid)
    return lineage


def describe(proc: Proc) -> str:
    """Describe a process for users: `process 123 (python train.py, state D)`."""
    stat = read_stat(proc.pid)
    command = read_proc(proc.pid, "cmdline").rstrip(b"\0").replace(b"\0", b" ").decode("utf-8", "replace")
    if len(command) > _LONGEST_COMMAND:  # whole words only, because a part of a secret would not be redacted
        command = command[: _LONGEST_COMMAND + 1].rpartition(" ")[0] or command[:_LONGEST_COMMAND]

    details = [command] if command else []
    if stat is not None:
        details.append(f"state {stat.state}")
    return f"process {proc.pid}" + (f" ({', '.join(details)})" if details else "")


def find_by_environment(name: bytes, patterns: "Sequence[tuple[bytes, bytes]]") -> list[Proc]:
    """Find live processes whose variable `name` matches one of the (prefix, suffix) pairs in `patterns`."""
    matches: list[Proc] = []
    for stat in read_all_stats():
        value = environ(stat.pid).get(name) if stat.alive else None
        if value is not None and any(value.startswith(start) and value.endswith(end) for start, end in patterns):
            matches.append(stat.proc)
    return matches


def unix_start(started: int) -> float:
    """Convert a start time to Unix seconds. Approximate, because the wall clock may have been adjusted."""
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + started / TICKS_S


def sockets_of(pid: int) -> set[int]:
    """Return the inodes of the process's open sockets."""
    return set(socket_descriptors(pid).values())


def socket_descriptors(pid: int) -> dict[int, int]:
    """Return the inode of each of the process's open sockets, by its descriptor."""
    inodes: dict[int, int] = {}
    for path in list_or_empty(PROC / str(pid) / "fd"):
        with suppress(OSError):  # closed meanwhile
            if (target := str(path.readlink())).startswith("socket:["):
                inodes[int(path.name)] = int(target.removeprefix("socket:[").removesuffix("]"))
    return inodes


def socket_table(name: str) -> list[list[str]]:
    """Return the rows of /proc/net/NAME, without the header."""
    rows = (line.split() for line in read_or_empty(PROC / "net" / name).split("\n"))
    # A socket's row begins with a number and a colon, which the header lacks.
    return [row for row in rows if len(row) > 6 and row[0].endswith(":")]
