"""Dumps stacks on request and at fatal signals, and allows a debugger to attach.

On DUMP_SIGNAL, the watcher thread writes the stacks while it holds the GIL, so no frame can change. If the watcher is
silent, as when native code holds the GIL, STUCK_SIGNAL has faulthandler write the stack of the interrupted thread,
normally the main one. The others may still run, and reading their frames occasionally crashes a healthy process. Both
are real-time signals, because scripts and schedulers use SIGUSR1 and SIGUSR2.

A loader's worker has no watcher thread, so `serve_in_worker` starts a thread that answers WORKER_SIGNAL. A spawned
worker runs this file by its path, under the name IN_WORKER. So the file imports only the standard library.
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
WORKER_LOOP: Final = "_worker_loop"
"""The function that a worker of torch's or torchdata's loader runs."""
IN_WORKER: Final = "__zrun_loader__"
_WORKER_NAME: Final = "zrun-stacks"
"""By this name the agent finds a worker's answering thread and its dump in /proc."""
_START_S: Final = 1.0
"""How long a worker waits for its answering thread to start."""
_MFD_CLOEXEC: Final = 1
MAX_FRAMES: Final = 100
"""The maximum number of frames per thread, as in faulthandler."""
_DUPLICATE_WINDOW_S: Final = 0.5
"""One request arrives twice within this time: through the wakeup pipe, then through the Python handler."""
_PR_SET_PTRACER: Final = 0x59616D61
_ANYBODY: Final = ctypes.c_ulong(-1)


class StackDumper:
    """Appends the rank's stacks to a file, on request and at a fatal signal.

    Create and arm it in the main thread. Raises OSError if `path` cannot be written.
    """

    def __init__(self, path: Path) -> None:
        # A raw descriptor, because a file object would close it when garbage collected.
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        faulthandler.enable(self._descriptor, all_threads=True)
        faulthandler.unregister(STUCK_SIGNAL)  # a forked rank has the script's registration
        signal.signal(STUCK_SIGNAL, signal.SIG_IGN)  # faulthandler restores this at interpreter shutdown
        faulthandler.register(STUCK_SIGNAL, self._descriptor, all_threads=False, chain=False)
        self._is_dump_requested = False
        self._written_at = -math.inf

    def arm(self) -> None:
        """Route DUMP_SIGNAL to the wakeup pipe, whatever the main thread is doing."""
        signal.signal(DUMP_SIGNAL, self._ask)
        signal.siginterrupt(DUMP_SIGNAL, False)  # restart interrupted system calls
        # Early in shutdown, Python resets its handlers to the default action, which would kill the process.
        atexit.register(signal.signal, DUMP_SIGNAL, signal.SIG_IGN)

    def _ask(self, _signal: int, _frame: FrameType | None) -> None:
        """Pass the request to the watcher, in case the script has replaced the wakeup pipe, as asyncio does."""
        self._is_dump_requested = time.monotonic() - self._written_at > _DUPLICATE_WINDOW_S

    def look(self, signals: bytes) -> None:
        """Dump all other threads if requested. The watcher calls this with the signals that it has just received."""
        if DUMP_SIGNAL not in signals and not self._is_dump_requested:
            return
        self._written_at = time.monotonic()
        self._is_dump_requested = False
        _write(self._descriptor, "\n".join(_threads(threading.get_ident())))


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
    """Like `syscalls.anonymous_file`, which a spawned worker cannot import. conda's Python lacks the call in `os`."""
    create = getattr(ctypes.CDLL(None), "memfd_create", None)
    if create is not None and (created := int(create(_WORKER_NAME.encode(), _MFD_CLOEXEC))) >= 0:
        return created
    path = Path(f"/dev/shm/.{os.getpid()}-memfd:{_WORKER_NAME}")  # noqa: S108 - created exclusively
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    path.unlink()
    return descriptor


def _answer_requests(descriptor: int, main: int, named: threading.Event) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the worker's own signals are not for this thread
    with contextlib.suppress(OSError):
        Path(f"/proc/self/task/{_thread.get_native_id()}/comm").write_text(_WORKER_NAME)
    named.set()
    while signal.sigwait({WORKER_SIGNAL}):
        _write(descriptor, _stack(sys._current_frames().get(main)))  # noqa: SLF001


def _write(descriptor: int, text: str) -> None:
    unwritten = text.encode("utf-8", "backslashreplace")
    with contextlib.suppress(OSError):  # a full disk must not stop the thread
        while unwritten:
            unwritten = unwritten[os.write(descriptor, unwritten) :]


def _threads(excluded: int) -> Iterator[str]:
    """Yield each thread's stack in faulthandler's format, with its name. The main thread comes last."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    main = threading.main_thread().ident
    frames = sys._current_frames()  # noqa: SLF001 - documented, and there is no other way
    for thread in sorted(frames.keys() - {excluded}, key=lambda ident: ident == main):
        yield f'Thread 0x{thread:016x} "{names.get(thread, "?")}" (most recent call first):\n{_stack(frames[thread])}'


def _stack(frame: FrameType | None) -> str:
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
