"""Judges what the ranks do once their attempt is ending, and above all whether they are saving.

A save may use any library, thread or child process, so it is recognized by its bytes.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from zrun.agent.decisions.events import WorkMeasured
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.blocked_threads import file_calls
from zrun.agent.monitor.process_sample import BUSY_IO, LEAST_BYTES_PER_S, WINDOW_S, WORKING_CPU
from zrun.agent.monitor.sampler import Sampler, Totals, transferred


@dataclass(frozen=True, slots=True)
class _Sample:
    totals: Totals
    collectives: int
    file_calls: frozenset[tuple[str, str]]
    """Each thread that sleeps in a call to a file system, with that call."""


class CleanupWork:
    """Compares each rank with its previous sample."""

    def __init__(self) -> None:
        self._samples: dict[int, _Sample] = {}
        self._sampled_at = 0.0

    def measure(self, workers: Sequence[WorkerRecord], sampler: Sampler, now: float) -> WorkMeasured | None:
        """Return what the ranks have done since the last result, or None if it is too early to tell."""
        elapsed_s = now - self._sampled_at
        if not workers or elapsed_s < WINDOW_S:
            return None
        rank_pids = {worker.pid for worker in workers}
        earlier = self._samples
        self._samples = {worker.pid: _sample(worker, rank_pids, sampler, now) for worker in workers}
        self._sampled_at = now

        computing = set()
        moving_data = set()
        writing = set()
        for pid in earlier.keys() & rank_pids:
            sample = self._samples[pid]
            before = earlier[pid].totals
            after = sample.totals
            printed = after.printed_bytes - before.printed_bytes
            written = after.written_bytes - before.written_bytes - printed
            traffic = transferred(before.sockets, after.sockets)
            if after.cpu_s - before.cpu_s >= WORKING_CPU * elapsed_s:
                computing.add(pid)
            if written > 0 or (after.read_bytes - before.read_bytes) + traffic >= LEAST_BYTES_PER_S * elapsed_s:
                moving_data.add(pid)

            # The output reaches its files with a delay, so a rank that prints much may seem to write a part of that.
            writes = written >= max(LEAST_BYTES_PER_S * elapsed_s, printed)
            # A series of gloo's collectives is traffic too, but may be an endless loop.
            uploads = traffic >= BUSY_IO * elapsed_s and sample.collectives == earlier[pid].collectives
            if writes or uploads or earlier[pid].file_calls & sample.file_calls:
                writing.add(pid)
        is_stalled = sampler.storage_may_block(math.inf)
        return WorkMeasured(frozenset(computing), frozenset(moving_data), frozenset(writing), is_stalled)


def _sample(worker: WorkerRecord, rank_pids: set[int], sampler: Sampler, now: float) -> _Sample:
    totals = sampler.read(worker, rank_pids, now, in_full=True)
    return _Sample(
        totals,
        collectives=worker.heartbeat.collectives_entered if worker.heartbeat is not None else 0,
        file_calls=frozenset(call for pid in totals.family for call in file_calls(pid)),
    )
