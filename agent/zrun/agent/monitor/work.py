"""Defines when a rank that makes no progress *works*.

Only the last WINDOW_S count, and nothing from before the rank's last progress. The rank works if, in that time:

- it and its children have used the CPU, files or the network at more than the rates below, on average; or
- the thread that holds up the training has itself moved any data, however little. That is the rank's main thread or,
  while the rank waits for a batch, the main thread of a loader worker.

A tracker that samples the machine in the background does neither. Keep-alive messages (keep_alives.py) are no traffic.

Less traffic than that is no work, but may still be *steady*: it reaches LEAST_BYTES_PER_S, with no gap of 10 s. The
requests of a thread pool are steady, and the bursts of a tracker are not.
"""

import math
from collections import deque
from typing import Final, NamedTuple

from zrun.agent.monitor.keep_alives import Traffic, find_keep_alives
from zrun.agent.monitor.process_sample import BUSY_IO, LEAST_BYTES_PER_S, WORKING_CPU
from zrun.agent.monitor.sampler import MainThread, Totals

WINDOW_S: Final = 30.0
BUSY_NETWORK: Final = 16 << 10
"""Bytes per second. A slow download exceeds this rate, and a tracker's metrics do not."""
_QUIET_S: Final = 8.5
"""A gap of 10 s shows as at least this, since the measurements with the traffic at its two ends last a second each."""
_STEADY_AFTER_S: Final = 12.0
"""Traffic must have gone on for longer than a gap, or a tracker's first burst would pass for steady."""
_LEAST_EXCHANGE: Final = 1024
"""Fewer bytes do not end a gap. A tracker may poll its server between its bursts."""
_CLOSED_BYTES: Final = 4096
"""What a connection is taken to have moved before it closed, which the kernel no longer tells.

A request on a connection of its own gets its whole answer just before that. TLS alone needs about this much.
"""


class _Interval(NamedTuple):
    ended_at: float
    seconds: float
    cpu_s: float
    file_bytes: int
    traffic: Traffic
    closed_bytes: int
    """An estimate for the connections that have closed, which counts for steady traffic, and not for work."""
    is_scripts_doing: bool
    """Whether what the main thread has done is the script's work."""
    main_thread_did_io: bool


class WorkMeter:
    """Follows one stall of one rank. Times are monotonic."""

    def __init__(self, first: Totals) -> None:
        self.latest = first
        self.has_steady_traffic = False
        self._intervals: deque[_Interval] = deque()
        self._keep_alives: set[int] = set()
        """They take a few seconds to recognize, and are then left out of the earlier intervals too."""
        self._suspended_s = 0.0
        """The intervals' times leave this out."""
        self._traffic_since = math.inf
        """The first exchange after the last gap."""
        self._quiet_s = 0.0
        self._quiet_bytes = 0
        """The time and the traffic since the last exchange."""

    def record(self, totals: Totals, *, disturbed: bool, suspended_s: float = 0.0) -> None:
        """Add a measurement. `disturbed` says that the rank may have written a dump for the agent since the last.

        For `suspended_s` of that time the agent has not run. If the rank has not either, its rates have not fallen.
        """
        before = self.latest
        self.latest = totals
        self._suspended_s += suspended_s
        now = totals.at - self._suspended_s
        while self._intervals and self._intervals[0].ended_at <= now - WINDOW_S:
            self._intervals.popleft()

        seconds = totals.at - before.at - suspended_s
        interval = _Interval(
            ended_at=now,
            seconds=seconds,
            cpu_s=max(0.0, totals.cpu_s - before.cpu_s),  # a process may have left the tree with its totals
            file_bytes=0 if disturbed else max(0, totals.file_bytes - before.file_bytes),
            traffic=_measure_traffic(before, totals, seconds),
            closed_bytes=_CLOSED_BYTES * len(before.sockets.keys() - totals.sockets.keys()),
            # A dump wakes the main thread, and may be written by it. But it prints nothing.
            is_scripts_doing=not disturbed or totals.printed_bytes != before.printed_bytes,
            main_thread_did_io=any(old.io_bytes != new.io_bytes for old, new in _pair_main_threads(before, totals)),
        )
        self._intervals.append(interval)
        self._keep_alives = find_keep_alives([past.traffic for past in self._intervals], totals.native_sockets)
        self._follow_traffic(interval)

    def _network_bytes(self, interval: _Interval) -> int:
        return sum(count for inode, count in interval.traffic.moved.items() if inode not in self._keep_alives)

    def _exchanged_bytes(self, interval: _Interval) -> int:
        return self._network_bytes(interval) + interval.closed_bytes

    def _has_main_thread_moved_data(self, interval: _Interval) -> bool:
        # A thread's counters miss send() and recv(). So its process's traffic is the thread's if that has run too.
        traffic = interval.traffic
        uses_network = any(inode in traffic.attended for inode in traffic.moved.keys() - self._keep_alives)
        return interval.is_scripts_doing and (interval.main_thread_did_io or uses_network)

    def _follow_traffic(self, latest: _Interval) -> None:
        self._quiet_bytes += self._exchanged_bytes(latest)
        if self._quiet_bytes < _LEAST_EXCHANGE:
            self._quiet_s += latest.seconds
            if self._quiet_s >= _QUIET_S:
                self._traffic_since = math.inf
                self.has_steady_traffic = False
            return

        self._quiet_s = 0.0
        self._quiet_bytes = 0
        self._traffic_since = min(self._traffic_since, latest.ended_at)
        since_gap = [interval for interval in self._intervals if interval.ended_at >= self._traffic_since]
        rate = sum(map(self._exchanged_bytes, since_gap)) / sum(interval.seconds for interval in since_gap)
        has_lasted = latest.ended_at - self._traffic_since >= _STEADY_AFTER_S
        self.has_steady_traffic = has_lasted and rate >= LEAST_BYTES_PER_S

    @property
    def works(self) -> bool:
        seconds = sum(interval.seconds for interval in self._intervals)
        return seconds > 0 and (
            sum(interval.cpu_s for interval in self._intervals) >= WORKING_CPU * seconds
            or sum(interval.file_bytes for interval in self._intervals) >= BUSY_IO * seconds
            or sum(map(self._network_bytes, self._intervals)) >= BUSY_NETWORK * seconds
            or any(map(self._has_main_thread_moved_data, self._intervals))
        )


def _pair_main_threads(before: Totals, after: Totals) -> list[tuple[MainThread, MainThread]]:
    earlier = before.main_threads
    return [(earlier[pid], thread) for pid, thread in after.main_threads.items() if pid in earlier]


def _measure_traffic(before: Totals, after: Totals, seconds: float) -> Traffic:
    growth = {inode: count - before.sockets.get(inode, 0) for inode, count in after.sockets.items()}
    woken = [new for old, new in _pair_main_threads(before, after) if new.sleeps != old.sleeps]
    return Traffic(
        seconds,
        moved={inode: count for inode, count in growth.items() if count > 0},
        attended={inode for thread in woken for inode in thread.sockets},
    )
