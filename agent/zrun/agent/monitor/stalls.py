"""Follows the stalls of an attempt's local ranks: whether each works (work.py), or is blocked in a file system."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor import work
from zrun.agent.monitor.activity import Activity
from zrun.agent.monitor.blocked_threads import is_loader_worker, waits_for_file_system
from zrun.agent.monitor.process_sample import STILL_S, ProcessSample
from zrun.core.host import procfs
from zrun.core.ipc.heartbeat import Flag

_THREADS_EVERY_S: Final = 5.0
"""How often every thread of a stalled rank and its children is examined. There may be hundreds."""


@dataclass(slots=True)
class _Stall:
    began_at: float
    meter: work.WorkMeter
    output_stats: list[tuple[int, int]]
    threads_read_at: float
    blocked_at: float = -math.inf
    loader_workers: list[int] = field(default_factory=list)


class Stalls:
    """`update` takes each new measurement of a rank's processes. Times are monotonic."""

    def __init__(self, activity: Activity) -> None:
        self._activity = activity
        self._stalls: dict[int, _Stall] = {}

    def works(self, rank: int) -> bool:
        return rank in self._stalls and self._stalls[rank].meter.works

    def is_blocked(self, rank: int, now: float) -> bool:
        """Whether the rank has lately waited for a file system, or for the console to take its output."""
        return rank in self._stalls and now - self._stalls[rank].blocked_at < 2 * _THREADS_EVERY_S

    def update(self, worker: WorkerRecord, sample: ProcessSample, moved_at: float, rank_pids: Collection[int]) -> None:
        """`moved_at` is the time of the rank's last progress."""
        now = sample.window_start_at  # when its totals were read
        stall = self._stalls.get(worker.rank)
        if stall is not None and (stall.began_at != moved_at or not worker.alive):
            del self._stalls[worker.rank]
            stall = None
        is_measured = stall is not None and stall.meter.latest.at == now
        if is_measured or now - moved_at < STILL_S or not (worker.alive and worker.pid):
            return

        children = procfs.descendants(worker.pid, rank_pids)
        output_stats = self._activity.output_stats(worker.rank)
        if Flag.IN_LOADER not in worker.flags:
            loader_workers = []
        elif stall is None or now - stall.threads_read_at >= _THREADS_EVERY_S:
            loader_workers = list(filter(is_loader_worker, children))
        else:
            loader_workers = stall.loader_workers

        totals = work.Totals(
            at=now,
            cpu_s=sample.cpu_s,
            file_bytes=sample.io,
            sockets=self._activity.sockets([worker.pid, *children], now),
            # While it has workers, a rank's own wait for a batch wakes up regularly, which says nothing.
            main_threads={
                pid: work.read_main_thread(pid, self._activity.sockets([pid], now))
                for pid in loader_workers or [worker.pid]
            },
            printed_bytes=sum(size for size, _ in output_stats),
        )
        if stall is None:
            stall = self._stalls[worker.rank] = _Stall(moved_at, work.WorkMeter(totals), output_stats, now)
        else:
            # The shim updates an output file's time, and not its size, while a slow console holds the output back.
            is_held_back = (
                output_stats != stall.output_stats and totals.printed_bytes == stall.meter.latest.printed_bytes
            )
            stall.meter.record(totals, disturbed=self._activity.may_be_dumping(stall.meter.latest.at))
            if is_held_back or self._waits_for_storage(stall, [worker.pid, *children], now):
                stall.blocked_at = now
        stall.output_stats = output_stats
        stall.loader_workers = loader_workers

    def _waits_for_storage(self, stall: _Stall, family: Sequence[int], now: float) -> bool:
        if now - stall.threads_read_at >= _THREADS_EVERY_S:
            stall.threads_read_at = now
            if any(map(waits_for_file_system, family)):
                return True
        return self._activity.storage_may_block(now - stall.began_at)
