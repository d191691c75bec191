"""Continues one of zrun's own processes that a stray SIGSTOP has stopped. The job would wait for it without end."""

import signal
from typing import Final

from zrun.core.host.procfs import Proc, read_stat
from zrun.core.host.syscalls import send

EVERY_S: Final = 5.0
_LOOKS: Final = 12


class Waker:
    """Sends SIGCONT to a process that it has found stopped for a minute. A debugger's stop has another state.

    It counts its own looks, and not the time. So a scheduler that suspends the whole job, and with it the caller, is
    never overruled.
    """

    def __init__(self) -> None:
        self.due = 0.0
        """The monotonic time of the next look."""
        self._stopped: dict[Proc, int] = {}

    def look(self, processes: list[Proc], now: float) -> list[Proc]:
        """Look at the processes if that is due, and return those that were continued."""
        if now < self.due:
            return []
        self.due = now + EVERY_S
        self._stopped = {process: self._stopped.get(process, 0) + 1 for process in processes if _is_stopped(process)}
        overdue = [process for process, looks in self._stopped.items() if looks > _LOOKS]
        for process in overdue:
            send(process.pid, signal.SIGCONT, process.started)
        return overdue


def _is_stopped(process: Proc) -> bool:
    stat = read_stat(process.pid)
    return stat is not None and stat.proc == process and stat.state == "T"
