"""Samples what an attempt's ranks use, and turns the growth detector's results into findings and evidence.

The detector (decisions/growth/) looks for leaks of memory, open files and /dev/shm. A leak that will reach its limit
becomes a finding, and after a failure `shortages` says what was running out. The memory that zrun itself holds, such as
its snapshots, must not count as the job's.
"""

import math
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from zrun.agent.decisions.exhaustion import Shortages
from zrun.agent.decisions.growth.detector import GrowthDetector
from zrun.agent.decisions.growth.samples import Sample
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.host.usage import LiveRank, UsageMeter, ZrunMemory
from zrun.core import env
from zrun.core.diagnosis.growth import Growth, Resource, Role
from zrun.core.ipc.heartbeat import Phase
from zrun.wire.findings import Finding
from zrun.wire.usage import NodeUsage

INTERVAL_S: Final = 0.5
CORE_SHARE: Final = 0.01
"""Samples get rarer if they would take more than this share of one core."""
YOUNG_S: Final = 10.0
"""A training is *young* for this long after its first step. It is sampled more often, as a fast leak soon ends it."""
YOUNG_INTERVAL_S: Final = 0.05
YOUNG_CORE_SHARE: Final = 0.04
_FORECAST_EVERY_S: Final = 1.0


class _Request(NamedTuple):
    ranks: Sequence[LiveRank]
    held_by_zrun: ZrunMemory
    step: int


class GrowthMonitor:
    """Watches one attempt on this node. It only reports, and if it fails it says so and stops.

    `poll` tells a thread which processes to measure, and passes that thread's samples to the detector. The agent's
    loop never waits for the thread, which blocks if a rank is stuck in a page fault on stalled storage.
    """

    def __init__(self, node: str, max_duration_s: float | None, warn: Callable[[str], None]) -> None:
        self.usage = NodeUsage()
        self.findings: list[Finding] = []
        self._warn = warn
        self._detector = GrowthDetector(node)
        self._ends_at = time.monotonic() + min(max_duration_s or math.inf, _allocation_left_s())
        """When the job's time is up. A leak matters only if it reaches its limit before then."""
        self._next_forecast_at = 0.0
        self._request: _Request | None = None
        self._results: deque[tuple[Sample, NodeUsage] | Exception] = deque()
        self._in_step: dict[int, bool] = {}
        """Whether each rank was last seen inside a training step, before it began to exit."""
        self._workers_peak: Counter[int] = Counter()
        """The most host memory that each rank's loader workers have held."""
        self._wake = threading.Event()
        self._closed = False

    def poll(self, living: Sequence[WorkerRecord], held_by_zrun: ZrunMemory, total_steps: int) -> None:
        self._update_request(living, held_by_zrun)
        now = time.monotonic()
        if self._take_results() and now >= self._next_forecast_at:
            self._next_forecast_at = now + _FORECAST_EVERY_S
            step = self._request.step if self._request is not None else 0
            for growth in self._detector.take_warnings(total_steps, self._ends_at - now):
                self.findings.append(_to_finding(growth, step))

    def shortages(self, rank: int) -> Shortages:
        """Return what can explain a failure of this rank that has just happened."""
        self._take_results()
        suspects = self._detector.suspects(rank, time.monotonic(), in_step=self._in_step.get(rank, False))
        limit = next((usage.open_files_limit for usage in self.usage.ranks if usage.rank == rank), 0)
        return {
            "suspects": [growth.to_dict() for growth in suspects],
            "open_files_limit": limit,
            "shm_bytes": self.usage.shm_limit_bytes,
            "workers_bytes": self._workers_peak[rank],
        }

    def close(self) -> None:
        self._closed = True
        self._wake.set()

    def _update_request(self, living: Sequence[WorkerRecord], held_by_zrun: ZrunMemory) -> None:
        """Tell the thread what to measure next, and start it on the first call."""
        ranks = []
        step = self._request.step if self._request is not None else 0
        for worker in living:
            beat = worker.heartbeat
            if beat is None or not worker.pid:  # the rank is still starting
                continue
            ranks.append(LiveRank(worker.rank, worker.pid, beat.staged_bytes, beat.gpu_memory))
            step = max(step, beat.completed_step)
            if beat.phase not in {Phase.EXIT, Phase.DONE}:
                self._in_step[worker.rank] = beat.phase in {Phase.FIRST_STEP, Phase.STEP}

        previous_request = self._request
        self._request = _Request(ranks, held_by_zrun, step)
        if previous_request is None:
            try:
                threading.Thread(target=self._run, name="zrun-usage", daemon=True).start()
            except RuntimeError as error:  # the system refuses another thread
                self._results.append(error)
        elif step and not previous_request.step:
            # The first step has just completed, so the frequent samples must begin at once.
            self._wake.set()

    def _take_results(self) -> bool:
        """Pass the thread's samples to the detector, and return whether it had delivered anything."""
        has_results = bool(self._results)
        while self._results:
            outcome = self._results.popleft()
            if isinstance(outcome, Exception):
                self._warn(f"memory and open files are no longer watched: {type(outcome).__name__}: {outcome}")
                self.usage = NodeUsage()
                continue

            sample, usage = outcome
            if sample.readings:  # there are none while no rank is running
                self._detector.add(sample)
                self._workers_peak |= _held_by_workers(sample)  # a union of Counters keeps the larger values
                self.usage = usage
        return has_results

    def _run(self) -> None:
        try:
            self._sample_until_closed()
        except Exception as error:  # an unusual /proc must not harm the job
            self._results.append(error)

    def _sample_until_closed(self) -> None:
        meter = UsageMeter()
        young_until = None
        while not self._closed and (request := self._request) is not None:
            now = time.monotonic()
            cpu_before = time.thread_time()
            self._results.append(meter.measure(*request, now))
            cost_s = time.thread_time() - cpu_before

            if request.step and young_until is None:
                young_until = now + YOUNG_S
            if young_until is not None and now < young_until:
                pause_s = max(YOUNG_INTERVAL_S, cost_s / YOUNG_CORE_SHARE)
            else:
                pause_s = max(INTERVAL_S, cost_s / CORE_SHARE)
            if self._wake.wait(pause_s):
                self._wake.clear()


def _held_by_workers(sample: Sample) -> Counter[int]:
    shares = next((reading.shares for reading in sample.readings if reading.resource is Resource.HOST_MEMORY), {})
    return Counter({holder.rank: used for holder, used in shares.items() if holder.role is Role.LOADER})


def _allocation_left_s() -> float:
    """Return the time until Slurm ends the allocation, or infinity if that is unknown."""
    ends = env.get("SLURM_JOB_END_TIME")
    left_s = int(ends) - time.time() if ends.isdecimal() else math.inf
    # An end in the past is out of date, as when the time limit was extended after the variable was set.
    return left_s if left_s > 0 else math.inf


def _to_finding(growth: Growth, step: int) -> Finding:
    """Return the finding for a growth. It has no subject, so that a leak on all nodes gives one warning."""
    evidence = {**growth.to_dict(), "left_s": growth.left_s}
    # The status and the verdict repeat the line later, when less time is left.
    text = f"{growth.describe_forecast()} (as of step {step})" if step else growth.describe_forecast()
    return Finding("growth", f"{growth.resource}-grows", text, hint=growth.advice(), evidence=evidence)
