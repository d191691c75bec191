"""Follows the stalls of an attempt's local ranks: whether each works (work.py), is blocked, or has steady traffic."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor import work
from zrun.agent.monitor.blocked_threads import find_block, is_loader_worker
from zrun.agent.monitor.process_sample import STILL_S, time_suspended
from zrun.agent.monitor.sampler import Sampler, Totals, find_native_sockets, read_main_thread
from zrun.core.host import procfs
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.report import Wait

_THREADS_EVERY_S: Final = 5.0
"""How often every thread of a stalled rank and its children is examined. There may be hundreds."""


@dataclass(slots=True)
class _Stall:
    began_at: float
    meter: work.WorkMeter
    threads_read_at: float
    blocked_at: float = -math.inf
    uninterruptible_at: float = -math.inf
    loader_workers: list[int] = field(default_factory=list)
    native_sockets: set[int] = field(default_factory=set)


class Stalls:
    """`update` takes each new measurement of a rank's processes. Times are monotonic."""

    def __init__(self, sampler: Sampler) -> None:
        self._sampler = sampler
        self._stalls: dict[int, _Stall] = {}

    def works(self, rank: int) -> bool:
        return rank in self._stalls and self._stalls[rank].meter.works

    def choose_wait(self, rank: int, other_wait: Wait | None, now: float) -> Wait | None:
        """Return what the rank waits for. `other_wait` is what waiting.py has found, if anything."""
        stall = self._stalls.get(rank)
        if stall is None:
            return other_wait
        # It has lately waited for a file system, or for the console to take its output.
        if now - stall.blocked_at < 2 * _THREADS_EVERY_S:
            return Wait.BLOCKED
        if now - stall.uninterruptible_at < 2 * _THREADS_EVERY_S:
            return Wait.UNINTERRUPTIBLE
        # Traffic must not hide a deadlocked worker. Polling says less, since it counts only if all ranks poll.
        if other_wait in (None, Wait.POLLS) and stall.meter.has_steady_traffic and not stall.meter.works:
            return Wait.TRAFFIC
        return other_wait

    def update(self, worker: WorkerRecord, totals: Totals, moved_at: float) -> None:
        """`moved_at` is the time of the rank's last progress."""
        now = totals.at
        stall = self._stalls.get(worker.rank)
        if stall is not None and (stall.began_at != moved_at or not worker.alive):
            del self._stalls[worker.rank]
            stall = None
        is_measured = stall is not None and stall.meter.latest.at == now
        if is_measured or now - moved_at < STILL_S or not (worker.alive and worker.pid):
            return

        if Flag.IN_LOADER not in worker.flags:
            loader_workers = []
        elif stall is None or now - stall.threads_read_at >= _THREADS_EVERY_S:
            loader_workers = list(filter(is_loader_worker, totals.family[1:]))
        else:
            loader_workers = stall.loader_workers

        # While it has workers, a rank's own wait for a batch wakes up regularly, which says nothing.
        # An idle worker wakes up too, and a forked one holds all of the rank's sockets, whose traffic is not its own.
        inherited = procfs.sockets_of(worker.pid) if loader_workers else ()
        main_threads = {pid: read_main_thread(pid, inherited) for pid in loader_workers or [worker.pid]}
        if stall is not None and now - stall.threads_read_at >= _THREADS_EVERY_S:
            stall.native_sockets = find_native_sockets(worker.pid)
        totals = replace(totals, main_threads=main_threads, native_sockets=stall.native_sockets if stall else ())
        if stall is None:
            stall = self._stalls[worker.rank] = _Stall(moved_at, work.WorkMeter(totals), now)
        else:
            before = stall.meter.latest
            # The shim updates an output file's time, and not its size, while a slow console holds the output back.
            is_held_back = totals.output_stats != before.output_stats and totals.printed_bytes == before.printed_bytes
            suspended_s = time_suspended(now - before.at)
            stall.meter.record(totals, disturbed=self._sampler.may_be_dumping(before.at), suspended_s=suspended_s)
            if is_held_back:
                stall.blocked_at = now
            else:
                self._look_for_block(stall, totals.family, now)
        stall.loader_workers = loader_workers

    def _look_for_block(self, stall: _Stall, family: Sequence[int], now: float) -> None:
        block = None
        if now - stall.threads_read_at >= _THREADS_EVERY_S:
            stall.threads_read_at = now
            block = find_block(family)
        if block is Wait.BLOCKED or self._sampler.storage_may_block(now - stall.began_at):
            stall.blocked_at = now
        elif block is Wait.UNINTERRUPTIBLE:
            stall.uninterruptible_at = now
