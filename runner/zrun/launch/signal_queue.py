"""Queues signals so that the main loop handles them in order instead of being interrupted."""

import os
import select
import signal
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any, Final, Self

from zrun.core.errors import Exit
from zrun.launch.supervisor import slurm_job

_FINAL_EXIT_CODES: Final = (Exit.PREEMPTED, Exit.STOPPED, Exit.TIMED_OUT)
"""After these, a process only cleans up. After a failure, it may start another run, which must notice SIGTERM."""


def exit_until_queued(numbers: Iterable[int]) -> None:
    """Until a SignalQueue takes them, have these signals end the process as preempted, so that its job is requeued."""
    for number in numbers:
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, _exit_as_preempted)


def _exit_as_preempted(_number: int, _frame: FrameType | None) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # as in `protect_exit_code`
    raise SystemExit(Exit.PREEMPTED)


def is_in_foreground() -> bool:
    """Whether this process is in the foreground of a terminal, whose Ctrl-C reaches its whole process group."""
    with suppress(OSError), Path("/dev/tty").open("rb") as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


class SignalQueue:
    """Context manager that queues the given signals. Signals ignored at startup (nohup) stay ignored.

    The handler appends the signal to a list, and writes to a pipe that wakes `wait`.
    """

    def __init__(self, numbers: Iterable[int]) -> None:
        self._numbers = [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]
        self._handlers_to_restore: dict[int, Any] = {}
        """By signal, the handler to install at the end of the block."""
        self._pending: list[int] = []
        self._read_fd = self._write_fd = -1

    def __enter__(self) -> Self:
        self._read_fd, self._write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        for number in self._numbers:
            previous = signal.signal(number, self._enqueue)
            self._handlers_to_restore[number] = signal.SIG_DFL if previous is _exit_as_preempted else previous
            # Restart the system calls that a signal interrupts. Under `zrun drill`, that can hit even mkdir and rename.
            signal.siginterrupt(number, False)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        for number, handler in self._handlers_to_restore.items():
            signal.signal(number, handler)
        os.close(self._read_fd)
        os.close(self._write_fd)

    def protect_exit_code(self, code: int | None) -> None:
        """In a task of srun that is about to exit with `code`, ignore SIGTERM from the end of the block on.

        With --kill-on-bad-exit, the first task's exit sends SIGTERM to the others. If one of them dies of it, srun
        exits with 143, and the batch script does not requeue the job.
        """
        if code in _FINAL_EXIT_CODES and slurm_job.step():
            self._handlers_to_restore[signal.SIGTERM] = signal.SIG_IGN

    def _enqueue(self, number: int, _frame: FrameType | None) -> None:
        self._pending.append(number)
        try:
            os.write(self._write_fd, b"!")
        except BlockingIOError:
            pass  # the pipe is full, so the reader will wake anyway

    def wait(self, timeout_s: float) -> list[int]:
        """Return the queued signals, waiting up to `timeout_s` if there are none."""
        if not self._pending:
            ready, _, _ = select.select([self._read_fd], [], [], timeout_s)
            if ready:
                os.read(self._read_fd, 4096)
        received = self._pending  # a signal that arrives before the next line is still added to this list
        self._pending = []
        return received
