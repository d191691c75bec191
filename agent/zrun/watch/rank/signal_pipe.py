"""Lets the watcher thread see signals, because Python's handlers do not run while the main thread is in native code."""

import contextlib
import os
import signal
import threading


class SignalPipe:
    """Wakes the watcher thread at a signal. It installs no handler; its subclass SigtermHandler does."""

    def __init__(self) -> None:
        self.pipe, self._inlet = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def connect(self) -> None:
        """Call in the main thread. A pipe that the script has set, as asyncio does, stays in place."""
        if (previous_fd := signal.set_wakeup_fd(self._inlet, warn_on_full_buffer=False)) != -1:
            signal.set_wakeup_fd(previous_fd)

    def close(self) -> None:
        """Outside the main thread, Python cannot be told to forget the pipe, so it stays open."""
        if threading.current_thread() is not threading.main_thread():
            return
        if (previous_fd := signal.set_wakeup_fd(-1)) != self._inlet:
            signal.set_wakeup_fd(previous_fd)
        os.close(self.pipe)
        os.close(self._inlet)

    def wake(self) -> None:
        """Wake the thread that waits on the pipe."""
        with contextlib.suppress(OSError):  # the pipe is full, or the script has closed it
            os.write(self._inlet, b"\0")

    def look(self) -> bytes:
        """Return the signals received since the last call, one byte each."""
        try:
            return os.read(self.pipe, 512)
        except BlockingIOError:
            return b""
