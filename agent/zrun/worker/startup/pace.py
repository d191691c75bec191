"""Slows down a standby's imports, so that they take only about 1 % of a CPU that the training needs.

A low priority would not do, because the standby later becomes a rank, and only root may raise a priority again. So the
standby pauses between small pieces of work, for longer the more CPU time it has taken from other processes.

The kernel counts how long a process has run, and how long it has waited for a CPU. On a CPU of its own, it never waits,
and takes nothing from others. On a shared one, it runs about as long as it waits. So the smaller of the two times
estimates what it has taken.
"""

import contextlib
import os
import select
import socket
import time
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host.memory import cpu_quota
from zrun.core.host.procfs import PROC, TICKS_S

SHARE: Final = 0.01
"""The fraction of a busy CPU that standbys may take."""
_PERIOD_S: Final = 1.0
_IDLE_WITHIN_STEPS: Final = 0.25
"""A CPU that is idle for no more than this share of the time counts as busy: those are the waits within a step."""
# The columns of a CPU's line in /proc/stat.
_NICE: Final = 2
_IDLE: Final = 4
_IOWAIT: Final = 5


class Pace:
    """Decides when a standby runs. Pure: times are given, in monotonic seconds.

    Say that a standby has run for 50 ms and waited 20 ms for its CPU. It has taken 20 ms from others. That is 1 % of
    2 s, so it owes a pause of 2 s, and `_paid_until` moves on by that much.
    """

    def __init__(self, standbys: int, cpus: int, now: float) -> None:
        self._needed_cpus = min(standbys, cpus)
        """The number of CPUs that the node's standbys use when they all run."""
        self._share = SHARE * self._needed_cpus / standbys
        """This standby's part of SHARE. Standbys that outnumber the CPUs divide it."""
        self._paid_until = now
        """The time at which the work so far is paid for. The standby pauses until then."""

    def must_pause(self, ran_s: float, waited_s: float, now: float) -> bool:
        """Return whether the work since the previous pause has used up the allowance, and if so charge for it."""
        paid_until = self._paid_until + min(ran_s, waited_s) / self._share
        if paid_until > now:
            self._paid_until = paid_until
        return paid_until > now

    def sleep_s(self, now: float, unix: float) -> float:
        """Return how long to sleep before asking again, or 0 if the pause is over.

        A sleep ends at a whole second of the wall clock, `unix`. All standbys of a job then run at the same time, so
        that their delays to a collective do not add up.
        """
        return 0.0 if now >= self._paid_until else _PERIOD_S - unix % _PERIOD_S

    def slept(self, seconds: float, idle_s: float) -> None:
        """Shorten the pause if CPUs were idle during a sleep, so that a mostly idle node hardly delays its standbys.

        `idle_s` is summed over the standby's CPUs. If they were half idle for 1 s, the usable fraction is 0.25 and the
        busy one 0.5. That earns 0.25 / 0.5 = 0.5 s of CPU time, which at 1 % cancels 50 s of pause.
        """
        idle_fraction = min(1.0, idle_s / self._needed_cpus / seconds)
        usable_fraction = max(0.0, idle_fraction - _IDLE_WITHIN_STEPS)
        busy_fraction = max(_IDLE_WITHIN_STEPS, 1 - idle_fraction)  # the floor avoids a division by 0
        self._paid_until -= seconds * usable_fraction / busy_fraction / SHARE


class Pacer:
    """Carries out a Pace, until the shim sends anything on its socket or closes it.

    Where the kernel does not count the waits for a CPU, it never pauses.
    """

    def __init__(self, shim_socket: socket.socket) -> None:
        self._shim_socket = shim_socket
        self._cpus = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        self._pace = Pace(int(env.get("LOCAL_WORLD_SIZE") or 1), len(self._cpus), time.monotonic())
        self._withheld_cpus = max(0.0, len(self._cpus) - cpu_quota())
        """The CPUs that may look idle, but that a quota keeps from the job."""
        # The kernel's two counts at the end of the previous pause.
        self._charged_ran_s = 0.0
        self._charged_waited_s = 0.0
        self._has_heard_from_shim = False
        """There are no more pauses after that, because a restart may need this standby at once."""

    def pause(self) -> None:
        """Call between small pieces of work."""
        if self._has_heard_from_shim:
            return
        with contextlib.suppress(OSError, ValueError):
            ran_s, waited_s = _read_times()
            if self._pace.must_pause(ran_s - self._charged_ran_s, waited_s - self._charged_waited_s, time.monotonic()):
                self._sleep_until_paid()
                self._charged_ran_s, self._charged_waited_s = _read_times()

    def _sleep_until_paid(self) -> None:
        while not self._has_heard_from_shim and (seconds := self._pace.sleep_s(time.monotonic(), time.time())):
            idle_before_s = self._read_idle_s()
            self._has_heard_from_shim = hears_within(self._shim_socket, seconds)
            idle_s = self._read_idle_s() - idle_before_s
            self._pace.slept(seconds, idle_s - self._withheld_cpus * seconds)

    def _read_idle_s(self) -> float:
        """Return the idle time of the standby's CPUs."""
        # _NICE is the time of processes with a low priority. A standby with a low priority competes with them. Any
        # other standby displaces them, so for it that time counts as idle.
        has_low_priority = os.nice(0) > 0
        columns = (_IDLE, _IOWAIT) if has_low_priority else (_NICE, _IDLE, _IOWAIT)
        rows = map(str.split, (PROC / "stat").read_text().splitlines())
        return sum(int(row[column]) for row in rows if row and row[0] in self._cpus for column in columns) / TICKS_S


def hears_within(shim_socket: socket.socket, seconds: float) -> bool:
    """Return whether the shim has sent anything or closed its socket by then. The message stays unread."""
    poller = select.poll()  # select.select refuses a descriptor above 1023
    poller.register(shim_socket, select.POLLIN)
    return bool(poller.poll(seconds * 1000))


def _read_times() -> tuple[float, float]:
    """How long the main thread has run, and waited for a CPU."""
    ran_ns, waited_ns, _ = Path(PROC, "self/schedstat").read_bytes().split()
    return int(ran_ns) / 1e9, int(waited_ns) / 1e9
