"""Ensures that a script's handler for Slurm's *warning* runs only once, and only after zrun has saved.

A warning is a signal such as SIGUSR1, which Slurm sends shortly before the time limit. If the rank is a task of srun,
both the rank and its agent get it. The agent then requests a stop. Two things could go wrong:

- The agent passes the signal on, so the handler would run twice. The rank therefore sets the flag WARNED in its
  heartbeat block, which tells the agent not to.
- If zrun saves for the script, the handler could end the script before that save. The signal is therefore *held*, which
  means kept from the handler, and script_handlers.py sends it again after the save.

If no stop follows, the signal was meant for the rank alone. It is then *released* to the handler.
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
"""How long after a warning the agent's request to stop may arrive."""


class HeldWarnings:
    """The main thread calls `hold` in place of the script's handler. A background thread regularly calls `look`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self.signal_numbers = WARNINGS if env.get(env.TASK) else ()
        """The warning signals. Only a task of srun gets them from Slurm."""
        self._stop_expected_by: float | None = None
        self._held: set[int] = set()
        self._released: set[int] = set()
        """The held signals that `look` has sent again, and that `hold` must let through once."""

    def hold(self, number: int) -> bool:
        """Hold a signal and return True. For one that has been released, return False: the handler must run now."""
        if number in self._released:
            self._released.remove(number)
            return False
        self._held.add(number)
        self._stop_expected_by = time.monotonic() + _STOP_FOLLOWS_S
        return True

    def look(self, signals: bytes, find_scripts_handler: Callable[[int], object]) -> None:
        """Note new warnings, and release the held ones if no stop has followed in time.

        Each byte of `signals` is the number of a signal that has arrived since the last call.
        """
        if any(number in signals for number in self.signal_numbers):
            self._rank.raise_flag(Flag.WARNED)
            self._stop_expected_by = time.monotonic() + _STOP_FOLLOWS_S

        if self._stop_expected_by is None or time.monotonic() < self._stop_expected_by:
            return
        request = self._rank.stop_request()
        if request is not None and request.kind in (StopKind.STOP, StopKind.END):
            return  # the stop has come, so the signals stay held until its save is done

        # No stop has followed. Forget the warning, and send each held signal again, this time for the script.
        self._stop_expected_by = None
        self._rank.lower_flag(Flag.WARNED)
        while self._held:
            number = self._held.pop()
            if find_scripts_handler(number) is not None:  # Lightning removes its own at the end of a fit
                self._released.add(number)
                signal.pthread_kill(threading.main_thread().ident or 0, number)
