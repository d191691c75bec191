"""Queues signals so that the main loop handles them in order instead of being interrupted."""

import os
import select
import signal
from collections.abc import Iterable
from types import FrameType, TracebackType
from typing import Any, Self


class SignalQueue:
    """Context manager that queues the given signals. Signals ignored at startup (nohup) stay ignored.

    The handler appends the signal to a list, and writes to a pipe that wakes `wait`.
    """

    def __init__(self, numbers: Iterable[int]) -> None:
        self._numbers = [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]
        self._before: dict[int, Any] = {}
        self._pending: list[int] = []
        self._woken = self._wake = -1

    def __enter__(self) -> Self:
        self._woken, self._wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        for number in self._numbers:
            self._before[number] = signal.signal(number, self._enqueue)
            signal.siginterrupt(number, False)  # under `zrun drill`, even mkdir and rename can be interrupted
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)
        os.close(self._woken)
        os.close(self._wake)

    def _enqueue(self, number: int, _frame: FrameType | None) -> None:
        self._pending.append(number)
        try:
            os.write(self._wake, b"!")
        except BlockingIOError:
            pass  # the pipe is full, so the reader will wake anyway

    def wait(self, timeout_s: float) -> list[int]:
        """Return the queued signals, waiting up to `timeout_s` if there are none."""
        if not self._pending:
            ready, _, _ = select.select([self._woken], [], [], timeout_s)
            if ready:
                os.read(self._woken, 4096)
        received = self._pending  # a signal that arrives before the next line is still added to this list
        self._pending = []
        return received
