"""Judges what the ranks do once their attempt is ending, and above all whether they are saving.

A save may use any library, thread or child process, so it is recognized by its bytes. A rank counts as saving while it
or its children write LEAST_BYTES_PER_S besides their output and gloo's messages, transfer BUSY_IO over TCP, or are
blocked in a file system. Cleanup that sleeps inside `torch.save`, or while the job's folders do not answer, counts as
blocked.

An *old child* is one that the rank has started before the fault, with all processes below it. It may be a logger. So
while the rank waits in a collective, outside a save that zrun has recognized, an old child must write BUSY_IO to count.
"""

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from zrun.agent.decisions.events import WorkMeasured
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.blocked_threads import save_calls
from zrun.agent.monitor.process_sample import BUSY_IO, LEAST_BYTES_PER_S, WINDOW_S, WORKING_CPU
from zrun.agent.monitor.sampler import Sampler, Totals, began_since, transferred
from zrun.core.host import procfs

_REPORT_DELAY_S: Final = 0.5
"""A rank notices its exception up to this much later, and its cleanup may have started a child by then."""
_READ_SKEW: Final = 0.1
"""The share of gloo's bytes that may be counted in the wrong sample."""
_GLOO_THREADS: Final = (b"pt_gloo_runloop", b"gloo_tcp_loop")
"""They send with writev(), which /proc counts like a write to a file."""


@dataclass(frozen=True, slots=True)
class _Sample:
    totals: Totals
    collectives: int
    file_calls: frozenset[tuple[str, str]]
    """Each thread that sleeps in a call to a file system, with that call."""
    written_by_old_children: int
    sent_by_gloo: Mapping[str, int]
    """The bytes that each of gloo's threads has written."""


class CleanupWork:
    """Compares each rank with its previous sample."""

    def __init__(self) -> None:
        self._samples: dict[int, _Sample] = {}
        self._sampled_at = 0.0
        self._fault_at: float | None = None

    def measure(self, workers: Sequence[WorkerRecord], sampler: Sampler, now: float) -> WorkMeasured | None:
        """Return what the ranks have done since the last result, or None if it is too early to tell."""
        elapsed_s = now - self._sampled_at
        if not workers or elapsed_s < WINDOW_S:
            return None
        if self._fault_at is None:
            self._fault_at = _find_fault_time(workers)
        rank_pids = {worker.pid for worker in workers}
        earlier = self._samples
        self._samples = {worker.pid: _sample(worker, rank_pids, sampler, self._fault_at, now) for worker in workers}
        self._sampled_at = now

        computing = set()
        moving_data = set()
        writing = set()
        logging = set()
        printing = set()
        for pid in earlier.keys() & rank_pids:
            sample = self._samples[pid]
            before = earlier[pid].totals
            after = sample.totals
            printed = after.printed_bytes - before.printed_bytes
            sent = sum(count - earlier[pid].sent_by_gloo.get(task, 0) for task, count in sample.sent_by_gloo.items())
            written = after.written_bytes - before.written_bytes - printed - sent
            traffic = transferred(before.sockets, after.sockets)
            if after.cpu_s - before.cpu_s >= WORKING_CPU * elapsed_s:
                computing.add(pid)
            if written + sent > 0 or (after.read_bytes - before.read_bytes) + traffic >= LEAST_BYTES_PER_S * elapsed_s:
                moving_data.add(pid)
            if after.output_stats != before.output_stats:
                printing.add(pid)

            # The output reaches its files with a delay, so a rank that prints much may seem to write a part of that.
            # So may one that sends much, because its threads' counters are read a moment before its own.
            least_written = max(LEAST_BYTES_PER_S * elapsed_s, printed, _READ_SKEW * sent)
            # A series of gloo's collectives is traffic too, but may be an endless loop.
            uploads = traffic >= BUSY_IO * elapsed_s and sample.collectives == earlier[pid].collectives
            # A write is counted only once it returns, so even a fast save shows no bytes during a long call.
            if uploads or earlier[pid].file_calls & sample.file_calls:
                writing.add(pid)
            elif written >= least_written:
                writing.add(pid)
                by_old_children = sample.written_by_old_children - earlier[pid].written_by_old_children
                if written - by_old_children < least_written and by_old_children < BUSY_IO * elapsed_s:
                    logging.add(pid)
        return WorkMeasured(
            computing=frozenset(computing),
            moving_data=frozenset(moving_data),
            writing=frozenset(writing),
            is_storage_stalled=sampler.storage_may_block(math.inf),
            logging=frozenset(logging),
            printing=frozenset(printing),
        )


def _find_fault_time(workers: Sequence[WorkerRecord]) -> float:
    """Return the monotonic time of these ranks' first exception. Without one, the node has only now met the fault."""
    errors = [error for worker in workers for error in (worker.in_flight_error, worker.error_report) if error]
    ages_s = [time.time() - error["at"] + _REPORT_DELAY_S for error in errors if error.get("at")]
    return time.monotonic() - max(ages_s, default=0.0)


def _sample(worker: WorkerRecord, rank_pids: set[int], sampler: Sampler, fault_at: float, now: float) -> _Sample:
    sent_by_gloo = _read_gloo_threads(worker.pid)
    totals = sampler.read(worker, rank_pids, now, in_full=True)
    children = filter(None, map(procfs.read_stat, procfs.children(worker.pid)))
    old_children = {child.pid for child in children if not began_since(child, fault_at)}
    others = {worker.pid, *procfs.descendants(worker.pid, old_children)}
    return _Sample(
        totals,
        collectives=worker.heartbeat.collectives_entered if worker.heartbeat is not None else 0,
        file_calls=frozenset(call for pid in totals.family for call in save_calls(pid)),
        written_by_old_children=sum(count for pid, count in totals.written_by_pid.items() if pid not in others),
        sent_by_gloo=sent_by_gloo,
    )


def _read_gloo_threads(pid: int) -> dict[str, int]:
    return {
        task.name: procfs.read_number(task / "io", "wchar:")
        for task in procfs.list_or_empty(procfs.PROC / str(pid) / "task")
        if procfs.read_proc(f"{pid}/task/{task.name}", "comm").strip() in _GLOO_THREADS
    }
