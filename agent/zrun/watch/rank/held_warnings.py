"""Has the script of an srun task handle a *warning* once, although both Slurm and zrun may send it.

A warning is a signal such as SIGUSR1, which Slurm sends to the tasks of srun before their time limit. Normally the
agent then requests a stop, and passes the signal on, unless the flag WARNED says that the rank has had it.

If zrun saves for the script, the script's handler must wait for that save. So Slurm's signal is held here, and
sigterm.py repeats it after the save. If no stop follows, the signal is released.
"""

import signal
import threading
import time
from collections.abc import Callable
from typing import Final

from zrun.core import env
from zrun.core.host.warning_signals import WARNINGS
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.watch.rank.context import RankContext

_STOP_FOLLOWS_S: Final = 10.0
"""A warning that no stop follows within this time was sent to the rank alone."""


class HeldWarnings:
    """The main thread calls `hold` in place of the script's handler, and the watcher thread calls `look`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self.numbers = WARNINGS if env.get(env.TASK) else ()
        """The warning signals. Only a task of srun gets them from Slurm."""
        self._stop_expected_by: float | None = None
        self._held: set[int] = set()
        self._released: set[int] = set()
        """The held signals that `look` has sent again, and that `hold` must let through once."""

    def hold(self, number: int) -> bool:
        """Keep a signal from the script. Return False instead if it has been held before, and is now due."""
        if number in self._released:
            self._released.remove(number)
            return False
        self._held.add(number)
        self._stop_expected_by = time.monotonic() + _STOP_FOLLOWS_S
        return True

    def look(self, signals: bytes, find_scripts_handler: Callable[[int], object]) -> None:
        """Note the warnings among the new `signals`, and release the held ones if no stop has followed."""
        if any(number in signals for number in self.numbers):
            self._rank.raise_flag(Flag.WARNED)
            self._stop_expected_by = time.monotonic() + _STOP_FOLLOWS_S
        if self._stop_expected_by is None or time.monotonic() < self._stop_expected_by:
            return
        request = self._rank.stop_request()
        if request is not None and request.kind in (StopKind.STOP, StopKind.END):
            return

        self._stop_expected_by = None
        self._rank.lower_flag(Flag.WARNED)
        while self._held:
            number = self._held.pop()
            if find_scripts_handler(number) is not None:  # Lightning removes its own at the end of a fit
                self._released.add(number)
                signal.pthread_kill(threading.main_thread().ident or 0, number)
