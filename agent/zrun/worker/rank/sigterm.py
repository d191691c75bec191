"""Handles SIGTERM in a rank.

The agent announces its own SIGTERM in the control block, and the rank then exits. Any other SIGTERM is a scheduler's
request to preempt the job. The rank reports it and continues training, even during the preemption, because a scheduler
may signal every process more than once.

If the script installs its own handler, that runs as usual and this module never ends the rank. An unannounced SIGTERM
is still reported, so that the other ranks' handlers run too. Python handlers do not run during a collective, so the
watcher thread also reads signals from a wakeup pipe.
"""

import contextlib
import ctypes
import os
import signal
import threading
import time
from types import FrameType
from typing import Final

from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.worker.rank.context import RankContext

_UNWIND_S: Final = 1.0
"""How long the main thread gets to run its handler before the default action ends the process."""


class EndedByAgent(SystemExit):
    """Raised in the main thread when the agent ends the rank; not a failure of the script."""

    def __init__(self) -> None:
        super().__init__(128 + signal.SIGTERM)


class SigtermHandler:
    """Create and arm it in the main thread, before the script runs."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._unwinding = self._blocked = False
        self._end_at: float | None = None
        self.pipe, self._inlet = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def arm(self) -> None:
        signal.set_wakeup_fd(self._inlet, warn_on_full_buffer=False)
        signal.signal(signal.SIGTERM, self.handle)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # torchrun was started with it blocked
        os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._disarm)

    def wake(self) -> None:
        """Wake the thread that waits on the pipe."""
        with contextlib.suppress(OSError):  # the pipe is full, or the script has closed it
            os.write(self._inlet, b"\0")

    def ignore(self) -> None:
        """Call before Python's teardown, which would restore the default action and let a scheduler cut it short."""
        if self._ours():
            signal.signal(signal.SIGTERM, signal.SIG_IGN)

    def _ours(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self.handle

    def _block(self) -> None:
        """Block SIGTERM during a fork, until the child has reset its handler."""
        self._blocked = signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def _unblock(self) -> None:
        if self._blocked:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    def _disarm(self) -> None:
        """In a forked child, restore the default action and detach from the wakeup pipe."""
        if self._ours():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if threading.current_thread() is threading.main_thread():
            signal.set_wakeup_fd(-1)
        self._unblock()

    def _end_ordered(self) -> bool:
        request = self._rank.stop_request()
        return request is not None and request.kind is StopKind.END

    def _ask_preemption(self) -> None:
        self._rank.raise_flag(Flag.TERM_SEEN)
        if self._rank.notes is not None:
            self._rank.notes.poke()

    def handle(self, _signal: int, _frame: FrameType | None) -> None:
        """The Python handler: runs in the main thread as soon as that is not inside native code."""
        if not self._end_ordered():
            self._ask_preemption()
            return
        self._unwinding = True
        raise EndedByAgent

    def look(self) -> bytes:
        """Handle SIGTERM on the watcher thread. Return the signals received since the last call, one byte each."""
        try:
            seen = os.read(self.pipe, 512)
        except BlockingIOError:
            seen = b""
        if signal.SIGTERM in seen:
            if not self._end_ordered():
                self._ask_preemption()
            elif self._ours():
                self._end_at = self._end_at or time.monotonic() + _UNWIND_S
        if self._end_at is not None and not self._unwinding and time.monotonic() >= self._end_at:
            # The main thread is stuck in native code. Only it may call signal.signal, so use libc instead.
            ctypes.CDLL(None).signal(signal.SIGTERM.value, None)
            os.kill(os.getpid(), signal.SIGTERM)
        return seen
