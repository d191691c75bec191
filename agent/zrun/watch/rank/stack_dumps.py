"""Dumps stacks on request and at fatal signals, and allows a debugger to attach.

The agent asks for stacks with three signals:

- DUMP_SIGNAL is the usual request. zrun's *watcher*, a background thread in each rank, writes the stacks of all other
  threads. It holds the GIL, so no frame can change meanwhile.
- STUCK_SIGNAL follows if the watcher does not answer, as when native code holds the GIL. faulthandler needs no GIL. It
  writes only the interrupted thread, because reading the frames of running threads can crash a healthy process.
- WORKER_SIGNAL goes to a DataLoader's worker. That has no watcher, so `serve_in_worker` starts a thread to answer.

The first two are real-time signals, because scripts and schedulers use SIGUSR1 and SIGUSR2.

A spawned worker runs this file by its path, with IN_WORKER as `__name__`. So it imports only the standard library.
"""

import _thread
import atexit
import contextlib
import ctypes
import faulthandler
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Final

DUMP_SIGNAL: Final = signal.SIGRTMIN + 4
STUCK_SIGNAL: Final = signal.SIGRTMIN + 5
WORKER_SIGNAL: Final = signal.SIGURG
"""Asks a loader's worker for its stack. It is ignored by default, so it can end no process."""
IN_WORKER: Final = "__zrun_loader__"
_WORKER_NAME: Final = "zrun-stacks"
"""By this name the agent finds a worker's answering thread and its dump in /proc."""
_START_S: Final = 1.0
"""How long a worker waits for its answering thread to start."""
_MFD_CLOEXEC: Final = 1
MAX_FRAMES: Final = 100
"""The maximum number of frames per thread, as in faulthandler."""
_DUPLICATE_WINDOW_S: Final = 0.5
"""A signal handler that runs this soon after a dump belongs to the request that the dump has answered."""
_PR_SET_PTRACER: Final = 0x59616D61
_ANYBODY: Final = ctypes.c_ulong(-1)


class StackDumper:
    """Appends the rank's stacks to a file, on request and at a fatal signal.

    Create and arm it in the main thread. Raises OSError if `path` cannot be written.
    """

    def __init__(self, path: Path) -> None:
        # A raw descriptor, because a file object would close it when garbage collected.
        self._descriptor = _open_for_appending(path)
        faulthandler.enable(self._descriptor, all_threads=True)
        faulthandler.unregister(STUCK_SIGNAL)  # a forked rank has the script's registration
        # At shutdown, faulthandler restores the previous action. The default one would let a late signal kill the rank.
        signal.signal(STUCK_SIGNAL, signal.SIG_IGN)
        faulthandler.register(STUCK_SIGNAL, self._descriptor, all_threads=False, chain=False)
        self._is_dump_requested = False
        self._written_at = -math.inf

    def move_to(self, path: Path) -> None:
        """Append to another file from now on. faulthandler knows the descriptor, which therefore keeps its number."""
        descriptor = _open_for_appending(path)
        os.dup2(descriptor, self._descriptor, inheritable=False)
        os.close(descriptor)

    def arm(self) -> None:
        """Install the handler for DUMP_SIGNAL.

        Python runs a handler only in the main thread, which may be stuck. But it writes the number of any handled
        signal to the *wakeup pipe* at once (`signal.set_wakeup_fd`), and the watcher reads that pipe.
        """
        signal.signal(DUMP_SIGNAL, self._handle_dump_signal)
        signal.siginterrupt(DUMP_SIGNAL, False)  # restart interrupted system calls
        # Early in shutdown, Python resets its handlers to the default action, which would kill the process.
        atexit.register(signal.signal, DUMP_SIGNAL, signal.SIG_IGN)

    def _handle_dump_signal(self, _signal: int, _frame: FrameType | None) -> None:
        """Ask the watcher for a dump, unless it has just written one.

        Normally it has, through the wakeup pipe. But the script may have replaced that pipe, as asyncio does.
        """
        self._is_dump_requested = time.monotonic() - self._written_at > _DUPLICATE_WINDOW_S

    def look(self, signals: bytes) -> None:
        """Dump all other threads if requested. The watcher calls this with the signals that it has just received."""
        if DUMP_SIGNAL not in signals and not self._is_dump_requested:
            return
        self._written_at = time.monotonic()
        self._is_dump_requested = False
        _write(self._descriptor, "\n".join(_format_threads(threading.get_ident())))


def _open_for_appending(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)


def serve_in_worker() -> None:
    """Start a thread that dumps the caller's stack on WORKER_SIGNAL, into a file that ends with the process."""
    descriptor = _file_in_memory()
    faulthandler.unregister(STUCK_SIGNAL)  # a forked worker has its rank's registration
    signal.signal(STUCK_SIGNAL, signal.SIG_IGN)
    faulthandler.register(STUCK_SIGNAL, descriptor, all_threads=False, chain=False)
    named = threading.Event()
    _thread.start_new_thread(_answer_requests, (descriptor, _thread.get_ident(), named))
    # Wait until the agent can find the thread by its name. If the first sample blocked with the GIL held, the thread
    # would never get that far.
    named.wait(_START_S)


def _file_in_memory() -> int:
    """Return the descriptor of an anonymous file, which shows in /proc/PID/fd with "memfd:zrun-stacks" in its name."""
    # libc is called directly, because the os module of conda's Python lacks this function.
    create = getattr(ctypes.CDLL(None), "memfd_create", None)
    if create is not None and (created := int(create(_WORKER_NAME.encode(), _MFD_CLOEXEC))) >= 0:
        return created

    # Without memfd, a deleted file with such a name does the same.
    path = Path(f"/dev/shm/.{os.getpid()}-memfd:{_WORKER_NAME}")  # noqa: S108 - created exclusively
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    path.unlink()
    return descriptor


def _answer_requests(descriptor: int, main: int, named: threading.Event) -> None:
    """Name this thread, and then write the stack of the thread `main` at each WORKER_SIGNAL, forever."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the worker's own signals are not for this thread
    with contextlib.suppress(OSError):
        Path(f"/proc/self/task/{_thread.get_native_id()}/comm").write_text(_WORKER_NAME)
    named.set()
    while signal.sigwait({WORKER_SIGNAL}):
        _write(descriptor, _format_stack(sys._current_frames().get(main)))  # noqa: SLF001


def _write(descriptor: int, text: str) -> None:
    unwritten = text.encode("utf-8", "backslashreplace")
    with contextlib.suppress(OSError):  # a full disk must not stop the thread
        while unwritten:
            unwritten = unwritten[os.write(descriptor, unwritten) :]


def _format_threads(excluded: int) -> Iterator[str]:
    """Yield each thread's stack in faulthandler's format, with its name. The main thread comes last."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    main = threading.main_thread().ident
    frames = sys._current_frames()  # noqa: SLF001 - documented, and there is no other way
    for thread in sorted(frames.keys() - {excluded}, key=lambda ident: ident == main):
        heading = f'Thread 0x{thread:016x} "{names.get(thread, "?")}" (most recent call first):'
        yield f"{heading}\n{_format_stack(frames[thread])}"


def _format_stack(frame: FrameType | None) -> str:
    lines: list[str] = []
    while frame is not None and len(lines) < MAX_FRAMES:
        code = frame.f_code
        lines.append(f'  File "{code.co_filename}", line {frame.f_lineno or "???"} in {code.co_name}\n')
        frame = frame.f_back
    return "".join([*lines, "  ...\n"] if frame is not None else lines)


def allow_ptrace() -> None:
    """Allow the agent's tools to attach where the kernel restricts ptrace to descendants. Best effort."""
    try:
        ctypes.CDLL(None).prctl(_PR_SET_PTRACER, _ANYBODY, 0, 0, 0)
    except (OSError, AttributeError):
        pass  # without prctl there is no such restriction


if __name__ == IN_WORKER:
    serve_in_worker()
