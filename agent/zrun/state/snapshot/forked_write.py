"""Hands the copy at a fault to a forked process, so that the rank can be killed and its successor started at once.

The fork freezes the rank's private memory. The writer keeps nothing else of the rank: no thread, descriptor, shared
mapping, session or working directory. It handles no signal, collects no garbage and runs no exit handler. The shim
spares it when the attempt is killed, and the next restore waits for it (core/ipc/copy_writer.py).

    writer  detaches, checks what it sees, takes the lock, and says that it is ready
    rank    checks that the state was not being changed at the fork, and says go
    writer  writes and seals the slot

Without that last word, the writer exits and has changed nothing.
"""

import contextlib
import ctypes
import gc
import mmap
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NoReturn

from zrun.core.host.process_stat import read_stat
from zrun.core.ipc import copy_writer

PROCESS_NAME: Final = "zrun-copy"
_ANSWER_S: Final = 5.0
"""The writer may have inherited a lock that another thread of the rank was holding."""
_YES: Final = b"y"
_MAP_FIXED: Final = 0x10
_BACKWARD: Final = "_engine_run_backward"

Span = tuple[int, int]
"""A range of addresses."""


def start(page: str, spans: Sequence[Span], check: Callable[[], None], write: Callable[[], None]) -> bool:
    """Have a writer call `write`, which reads the memory in `spans`. False if the caller has to call it instead.

    `check` raises if the state has changed. It is called in both processes.
    """
    ours, theirs = socket.socketpair()
    child, started = 0, False
    try:
        with contextlib.suppress(OSError, RuntimeError):  # too little memory, no answer, or Python is shutting down
            with theirs:
                child = _fork(lambda: _run_writer(theirs.fileno(), page, spans, check, write))
            ours.settimeout(_ANSWER_S)
            started = ours.recv(1) == _YES and _await_operator()
        if started:
            started = False
            check()
            started = ours.send(_YES, socket.MSG_NOSIGNAL) == len(_YES)
    finally:
        ours.close()
        _reap(child)
        if not started:
            copy_writer.end_writer(page)
    return started


def _fork(run: Callable[[], None]) -> int:
    """Fork twice, because a script that continues must not find a child that it did not start."""
    collecting = gc.isenabled()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # a scheduler signals every process
    gc.disable()
    try:
        if child := os.fork():
            return child
        _exit_after(run)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        if collecting:
            gc.enable()


def _exit_after(run: Callable[[], None]) -> NoReturn:
    try:
        os.setsid()
        if not os.fork():
            run()
    finally:
        os._exit(0)


def _reap(child: int) -> None:
    with contextlib.suppress(OSError):  # the script ignores SIGCHLD, or reaps all children itself
        if child and not os.waitpid(child, os.WNOHANG)[0]:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)


def _run_writer(
    line: int, page: str, spans: Sequence[Span], check: Callable[[], None], write: Callable[[], None]
) -> None:
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGALRM})
    signal.setitimer(signal.ITIMER_REAL, copy_writer.LONGEST_S)
    frozen = _detach(line)
    if all(start == end or any(low <= start and end <= high for low, high in frozen) for start, end in spans):
        check()
        copy_writer.become_writer(page)
        os.write(line, _YES)
        if os.read(line, 1) == _YES:
            write()


def _detach(line: int) -> list[Span]:
    """Let go of all that the next attempt could need. Return the memory that no other process can change."""
    os.chdir("/")
    null = os.open(os.devnull, os.O_RDWR)
    for standard in {0, 1, 2} - {line}:
        os.dup2(null, standard)
    os.closerange(3, line)
    os.closerange(max(3, line + 1), os.sysconf("SC_OPEN_MAX"))
    for name, value in (("comm", PROCESS_NAME), ("oom_score_adj", "1000")):
        with contextlib.suppress(OSError):
            Path("/proc/self", name).write_text(value)
    libc = ctypes.CDLL(None)
    libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
    frozen: list[Span] = []
    for addresses, mode, _, _, inode, *_ in map(bytes.split, Path("/proc/self/maps").read_bytes().splitlines()):
        low, high = (int(address, 16) for address in addresses.split(b"-"))
        if mode.endswith(b"s"):  # it would keep its file open and locked; zeros take its place
            libc.mmap(low, high - low, mmap.PROT_READ, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED, -1, 0)
        elif inode == b"0":
            frozen.append((frozen.pop()[0] if frozen and frozen[-1][1] == low else low, high))
    return frozen


def _await_operator() -> bool:
    """Wait until the training thread has left any operator that it was in at the fork.

    An in-place operator raises the tensor's version only at its end. Backward passes are long, and write gradients.
    """
    until, first = time.monotonic() + _ANSWER_S, _position()
    while threading.current_thread() is not threading.main_thread() and first[0] != _BACKWARD and _position() == first:
        if (stat := read_stat()) is not None and stat.state == "S":
            break
        if time.monotonic() >= until:
            return False
        time.sleep(0.002)
    return True


def _position() -> tuple[str, int, int]:
    frame = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001 - there is no public way
    return ("", 0, 0) if frame is None else (frame.f_code.co_name, id(frame.f_code), frame.f_lasti)
