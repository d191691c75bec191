"""Gets a rank's last report written, although signal handlers may raise anywhere in the main thread.

Such handlers are torch's for a dead DataLoader worker, the script's for an alarm, and Python's for Ctrl-C.
"""

import _thread
import contextlib
import signal
import threading
from collections.abc import Callable
from typing import Final

from zrun.core.errors import message_of

_MAX_REPORT_TRIES: Final = 20
"""How often a report is tried, if signal handlers keep interrupting it."""


def retry_if_interrupted(callback: Callable[[], None]) -> None:
    """Run the reporting callback, and retry if a signal handler raises."""
    for earlier_tries in range(_MAX_REPORT_TRIES):
        with contextlib.suppress(Exception):
            if earlier_tries:  # cancel the script's timer, whose handler may keep raising
                signal.setitimer(signal.ITIMER_REAL, 0)
            callback()
            return


class UninterruptedCall:
    """Calls a function exactly once, on a thread of its own, where Python runs no signal handler."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._begun = threading.Lock()
        """Acquired by the thread that makes the call, and never released."""
        self._done = threading.Event()

    def run(self) -> None:
        """Make the call, and wait for its end."""
        retry_if_interrupted(self._call_on_thread)
        self._call_once()  # in case no thread could be started

    def _call_on_thread(self) -> None:
        try:
            if not self._begun.locked():
                # A `threading.Thread` whose start() is interrupted may end without having run.
                _thread.start_new_thread(self._call_once, ())
            self._done.wait()
        except Exception as error:
            # If no thread can be started, `run` makes the call itself. Any other error leads to another try.
            if "start new thread" not in message_of(error):
                raise

    def _call_once(self) -> None:
        if self._begun.acquire(blocking=False):
            try:
                self._function()
            finally:
                self._done.set()
