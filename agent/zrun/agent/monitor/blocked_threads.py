"""Tells through /proc what a stalled process's threads sleep on: a file system, or a lock that nobody can release.

State D alone does not show a file system, since a stuck GPU driver causes it too. Where /proc hides something, the
answer is no.
"""

import contextlib
import os
import platform
import re
import signal
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.agent.monitor.loader_stacks import NAME as STACK_THREAD
from zrun.core.host import procfs
from zrun.wire.report import Wait

_FUTEX: Final = {"x86_64": "202", "aarch64": "98"}.get(platform.machine())
_ACCEPT4: Final = {"x86_64": "288", "aarch64": "242"}.get(platform.machine())
_FUTEX_PRIVATE: Final = 128
_FUTEX_COMMAND: Final = 127
_FUTEX_WAITS: Final = {0, 9}
"""FUTEX_WAIT and FUTEX_WAIT_BITSET."""
_FUSE_WAIT: Final = "request_wait_answer"
"""The kernel's function in which a thread waits for a FUSE server. Unlike other file systems, it does so in state S."""
_PAGE_WAIT: Final = re.compile(r"folio_wait|folio_lock|wait_on_page|lock_page")
"""The kernel's functions in which a thread waits for a page's I/O, as after a page fault on a mapped file."""
_KERNEL_FILES: Final = ("/dev/", "/proc/", "/sys/")
"""A driver may serve the files below these folders."""
_UNIX_INODE: Final = 6
"""The column of /proc/net/unix that precedes the path."""


@dataclass(frozen=True, slots=True)
class _Calls:
    """The numbers of the system calls that can wait for a file system."""

    writes: frozenset[int]
    """write, pwrite64, writev, pwritev, sendfile and copy_file_range, whose first argument may also be a socket."""
    reads: frozenset[int]
    """read, pread64, readv, preadv and getdents64. The same holds for these."""
    on_files: frozenset[int]
    """The forms of sync, truncate and fallocate, and those of stat, mkdir, rename and unlink."""
    lookups: frozenset[int]
    """The forms of access, readlink and statfs, which a save does not need."""
    openat: int
    close: int


_CALLS: Final = {
    "x86_64": _Calls(
        writes=frozenset({1, 18, 20, 296, 40, 326}),
        reads=frozenset({0, 17, 19, 295, 217}),
        on_files=frozenset({26, 74, 75, 162, 306, 77, 285, 4, 5, 6, 262, 332, 83, 258, 82, 264, 316, 87, 263}),
        lookups=frozenset({21, 269, 439, 89, 267, 137, 138}),
        openat=257,
        close=3,
    ),
    "aarch64": _Calls(
        writes=frozenset({64, 68, 66, 70, 71, 285}),
        reads=frozenset({63, 67, 65, 69, 61}),
        on_files=frozenset({227, 82, 83, 81, 267, 46, 47, 79, 80, 291, 34, 38, 276, 35}),
        lookups=frozenset({48, 439, 78, 43, 44}),
        openat=56,
        close=57,
    ),
}.get(platform.machine())


def find_block(pids: Iterable[int]) -> Wait | None:
    """Return BLOCKED if any thread sleeps in a file system, or else UNINTERRUPTIBLE if any is in state D."""
    block = None
    for pid in pids:
        for task in _tasks(pid):
            function = procfs.read_or_empty(task / "wchan").strip()
            if function == _FUSE_WAIT:
                return Wait.BLOCKED
            if _is_uninterruptible(pid, task):
                if _PAGE_WAIT.search(function) or _calls_file_system(task):
                    return Wait.BLOCKED
                block = Wait.UNINTERRUPTIBLE
    return block


def _is_uninterruptible(pid: int, task: Path) -> bool:
    stat = procfs.read_stat(f"{pid}/task/{task.name}")
    return stat is not None and stat.state == "D"


def _calls_file_system(task: Path) -> bool:
    """Whether the thread's system call is one to a file system. close() may as well be one to a driver."""
    number, arguments = _parse_call(procfs.read_or_empty(task / "syscall"))
    if _CALLS is None or number is None:
        return False
    if number == _CALLS.openat:
        # The path is in the process's memory, and a read of that could block too. A GPU's device is opened like this.
        return arguments[2] & (os.O_ACCMODE | os.O_CREAT) != os.O_RDWR
    if number in _CALLS.reads | _CALLS.writes:
        path = _path_of(task, arguments[0])
        return bool(path) and not path.startswith(_KERNEL_FILES)
    return number in _CALLS.on_files | _CALLS.lookups


def save_calls(pid: int) -> Iterator[tuple[str, str]]:
    """Yield the id of each thread that sleeps in a call that a save makes to a file system, with that call."""
    for task in _tasks(pid):
        call = procfs.read_or_empty(task / "syscall")
        if _CALLS is not None and call:
            if _is_save_call(task, call, _CALLS):
                yield task.name, call
        # State D says less, but it is all that is known, and a save must not be cut short.
        elif _is_uninterruptible(pid, task):
            yield task.name, ""


def _is_save_call(task: Path, call: str, calls: _Calls) -> bool:
    number, arguments = _parse_call(call)
    if number == calls.openat:
        return bool(arguments[2] & os.O_ACCMODE)  # not for reading alone
    if number in calls.writes:
        return arguments[0] > 2 and bool(_path_of(task, arguments[0]))
    return number == calls.close or number in calls.on_files


def _parse_call(text: str) -> tuple[int | None, list[int]]:
    """Return the number and the arguments in /proc/PID/syscall. Outside a call, that begins with no digit."""
    words = text.split()
    if not words or not words[0].isdigit():
        return None, []
    return int(words[0]), [int(word, 16) for word in words[1:]]


def _path_of(task: Path, descriptor: int) -> str:
    """Return "" for a socket or an unnamed pipe, which has a link such as `socket:[12345]`."""
    with contextlib.suppress(OSError):
        if (link := (task / "fd" / str(descriptor)).readlink()).is_absolute():
            return str(link)
    return ""


def is_loader_worker(pid: int) -> bool:
    return any(map(_answers_stack_requests, _tasks(pid)))


def is_locked(pid: int) -> bool:
    """Whether every thread waits without a timeout for a lock that is private to the process, so that none can go on.

    A handler for SIGALRM could still interrupt such a wait. Two threads never release the script's locks, and are left
    out: zrun's own, and the one in which multiprocessing hands out the descriptors of shared tensors.
    """
    tasks = [task for task in _tasks(pid) if not _answers_stack_requests(task)]
    calls = [(task, procfs.read_or_empty(task / "syscall").split()) for task in tasks]
    are_all_locked = all(_awaits_private_lock(call) or _shares_descriptors(task, call) for task, call in calls)
    return bool(calls) and are_all_locked and not procfs.has_signal(pid, "SigCgt", signal.SIGALRM)


def _tasks(pid: int) -> list[Path]:
    return procfs.list_or_empty(procfs.PROC / f"{pid}/task")


def _answers_stack_requests(task: Path) -> bool:
    return procfs.read_or_empty(task / "comm").strip() == STACK_THREAD


def _awaits_private_lock(call: list[str]) -> bool:
    """`call` has the system call's number and its arguments, which are futex(address, operation, value, timeout)."""
    if call[:1] != [_FUTEX]:
        return False
    operation = int(call[2], 16)
    has_timeout = int(call[4], 16) != 0
    return bool(operation & _FUTEX_PRIVATE) and operation & _FUTEX_COMMAND in _FUTEX_WAITS and not has_timeout


def _shares_descriptors(task: Path, call: list[str]) -> bool:
    """Whether the thread accepts connections on a socket that multiprocessing has named."""
    if call[:1] != [_ACCEPT4]:
        return False
    with contextlib.suppress(OSError):
        link = str((task / "fd" / str(int(call[1], 16))).readlink())
        rows = (row for row in procfs.socket_table("unix") if link == f"socket:[{row[_UNIX_INODE]}]")
        return any("pymp-" in row[-1] or "listener-" in row[-1] for row in rows)
    return False
