"""The pidfd, memfd and madvise system calls, on any Python build, with fallbacks for kernels that lack them.

Python exposes a system call only if the headers it was built against had it, and conda builds against old headers. So
these calls go through libc. An old kernel or a sandbox can still reject them (ENOSYS, EPERM).
"""

import contextlib
import ctypes
import errno
import functools
import mmap
import os
import signal
import tempfile
from collections.abc import Callable
from typing import Final

from zrun.core.host.procfs import read_start_time

_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
"""Calls added since Linux 5.1 have the same number on every architecture that PyTorch supports."""
_MEMFD_CREATE: Final = {"x86_64": 319, "aarch64": 279, "riscv64": 279, "ppc64le": 360, "s390x": 350}
_MFD_CLOEXEC: Final = 1
_MADV_HUGEPAGE: Final = 14
_HUGE_PAGE: Final = 2 << 20
_SHM: Final = "/dev/shm"  # noqa: S108 - the standard tmpfs mount


def open_pidfd(pid: int) -> int | None:
    """A descriptor that becomes readable when the process exits, or None if the caller has to poll instead.

    Raises ProcessLookupError if there is no such process. No other error means that the process has exited.
    """
    if pid <= 0:  # kill() would take these for process groups
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    try:
        return _syscall(_PIDFD_OPEN, pid, 0)
    except ProcessLookupError:
        raise
    except OSError:
        # There is no pidfd. Signal 0 sends nothing, but raises ProcessLookupError if the process is gone.
        with contextlib.suppress(PermissionError):  # it exists, and belongs to another user
            os.kill(pid, 0)
        return None


def send_signal(pid: int, number: int, is_target: Callable[[], bool]) -> bool:
    """Signal `pid` if `is_target` confirms that the pid has not been reused. Returns whether the signal was sent.

    A pidfd pins the process during the check. Without one, the pid would have to be reused between the check and
    the next system call for the signal to go astray.
    """
    pidfd = None
    try:
        pidfd = open_pidfd(pid)
        if not is_target():
            return False
        if pidfd is None or not _signal_pidfd(pidfd, number):
            os.kill(pid, number)
    except OSError:
        return False
    finally:
        if pidfd is not None:
            os.close(pidfd)
    return True


def send(pid: int, number: int, started: int | None = None) -> bool:
    """Send a signal. If `started` is given, a process that has reused the pid is not signalled."""
    return send_signal(pid, number, lambda: started is None or read_start_time(pid) == started)


def anonymous_file(name: str) -> int:
    """A private file in memory that is freed with its last descriptor. Raises OSError.

    Without memfd it is an unlinked file in /dev/shm. Either way, its link in /proc/PID/fd ends with
    `memfd:NAME (deleted)`.
    """
    with contextlib.suppress(OSError):
        return _memfd_create(name)
    handle, path = tempfile.mkstemp(prefix=".", suffix=f"-memfd:{name}", dir=_SHM)
    os.unlink(path)  # noqa: PTH108 - mkstemp returns a string
    return handle


def resize_for_mapping(handle: int, size: int) -> None:
    """Set the size of an anonymous file that is about to be mapped and written. Raises OSError if it does not fit.

    /dev/shm, unlike memfd, has a size limit, and a write past it through a mapping is a SIGBUS. So the space is
    reserved first, and half of /dev/shm is left to the script's data loaders.
    """
    if check_room(handle, size - os.fstat(handle).st_size):
        os.posix_fallocate(handle, 0, size)
    os.ftruncate(handle, size)


def check_room(handle: int, growth: int) -> bool:
    """Check that a file may grow by `growth` bytes, and return whether that space must be reserved.

    It must for an anonymous file on /dev/shm. Raises OSError if /dev/shm would become more than half full.
    """
    space = os.fstatvfs(handle)
    # A memfd's file system reports no blocks, and an anonymous file has no links.
    grows_on_shm = bool(space.f_blocks) and growth > 0 and not os.fstat(handle).st_nlink
    if grows_on_shm and growth > (space.f_bavail - space.f_blocks // 2) * space.f_frsize:
        raise OSError(errno.ENOSPC, f"{_SHM} would be more than half full")
    return grows_on_shm


def prefer_huge_pages(address: int, size: int) -> None:
    """Ask for transparent huge pages in memory that is about to be written in full. The kernel may ignore it.

    Filling new memory is otherwise dominated by one page fault per 4 KiB.
    """
    if size >= _HUGE_PAGE:
        start = address - address % mmap.PAGESIZE
        _libc().madvise(ctypes.c_void_p(start), ctypes.c_size_t(address + size - start), _MADV_HUGEPAGE)


def probe_rejected_calls() -> dict[str, str]:
    """Which of `pidfd` and `memfd` this kernel or sandbox rejects, each with its error message."""
    probes: dict[str, Callable[[], int]] = {
        "pidfd": lambda: _syscall(_PIDFD_OPEN, os.getpid(), 0),
        "memfd": lambda: _memfd_create("zrun-probe"),
    }
    rejected = {}
    for name, probe in probes.items():
        try:
            os.close(probe())
        except OSError as error:
            rejected[name] = str(error.strerror)
    return rejected


def kill_group(leader: int) -> None:
    """Kill a child that was started in a session of its own, and its children, unless all have ended."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)


def _signal_pidfd(pidfd: int, number: int) -> bool:
    """Send a signal through a pidfd. Return False if the caller must use kill() instead."""
    try:
        _syscall(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)
    except ProcessLookupError:
        raise
    except OSError:  # some seccomp profiles allow pidfd_open but not this call
        return False
    return True


def _memfd_create(name: str) -> int:
    number = _MEMFD_CREATE.get(os.uname().machine)
    if number is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    return _syscall(number, os.fsencode(name), _MFD_CLOEXEC)


def _syscall(*arguments: int | bytes) -> int:
    c_arguments = [ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments]
    result: int = _libc().syscall(*c_arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)
