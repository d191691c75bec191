"""Tells through /proc what a stalled process's threads sleep on: a file system, or a lock that nobody can release.

Where /proc hides something, the answer is no.
"""

import contextlib
import os
import platform
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.agent.monitor.loader_stacks import NAME as STACK_THREAD
from zrun.core.host import procfs

_FUTEX: Final = {"x86_64": "202", "aarch64": "98"}.get(platform.machine())
_ACCEPT4: Final = {"x86_64": "288", "aarch64": "242"}.get(platform.machine())
_FUTEX_PRIVATE: Final = 128
_FUTEX_COMMAND: Final = 127
_FUTEX_WAITS: Final = {0, 9}
"""FUTEX_WAIT and FUTEX_WAIT_BITSET."""
_FUSE_WAIT: Final = "request_wait_answer"
"""The kernel's function in which a thread waits for a FUSE server. Unlike other file systems, it does so in state S."""
_UNIX_INODE: Final = 6
"""The column of /proc/net/unix that precedes the path."""


@dataclass(frozen=True, slots=True)
class _Calls:
    """The numbers of the system calls in which a save can wait for a file system."""

    on_descriptor: frozenset[int]
    """write, pwrite64, writev, pwritev, sendfile and copy_file_range, whose first argument may also be a socket."""
    on_files: frozenset[int]
    """close, the forms of sync, truncate and fallocate, and those of stat, mkdir, rename and unlink."""
    openat: int


_CALLS: Final = {
    "x86_64": _Calls(
        frozenset({1, 18, 20, 296, 40, 326}),
        frozenset({3, 26, 74, 75, 162, 306, 77, 285, 4, 5, 6, 262, 332, 83, 258, 82, 264, 316, 87, 263}),
        257,
    ),
    "aarch64": _Calls(
        frozenset({64, 68, 66, 70, 71, 285}),
        frozenset({57, 227, 82, 83, 81, 267, 46, 47, 79, 80, 291, 34, 38, 276, 35}),
        56,
    ),
}.get(platform.machine())


def waits_for_file_system(pid: int) -> bool:
    """Whether any of the process's threads sleeps in a file system, as in fsync() or on stalled NFS."""
    if any(thread.state == "D" for thread in procfs.read_threads(pid)):
        return True
    return any(procfs.read_or_empty(task / "wchan").strip() == _FUSE_WAIT for task in _tasks(pid))


def file_calls(pid: int) -> Iterator[tuple[str, str]]:
    """Yield the id of each thread that sleeps in a call to a file system, with that call."""
    for task in _tasks(pid):
        call = procfs.read_or_empty(task / "syscall")
        if _CALLS is not None and call:
            if _is_file_call(task, call, _CALLS):
                yield task.name, call
        # The state D alone says less: FUSE does not use it, and a stuck GPU driver does.
        elif (stat := procfs.read_stat(f"{pid}/task/{task.name}")) is not None and stat.state == "D":
            yield task.name, ""


def _is_file_call(task: Path, call: str, calls: _Calls) -> bool:
    """`call` has the call's number, and its arguments in hexadecimal. Outside a call, it begins with no digit."""
    name, *arguments = call.split()
    if not name.isdigit():
        return False
    number = int(name)
    if number == calls.openat:
        return bool(int(arguments[2], 16) & os.O_ACCMODE)  # not for reading alone
    if number in calls.on_descriptor and (descriptor := int(arguments[0], 16)) > 2:
        with contextlib.suppress(OSError):
            # A socket or an unnamed pipe has a link such as `socket:[12345]`.
            return (task / "fd" / str(descriptor)).readlink().is_absolute()
    return number in calls.on_files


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
