"""Measures whether a rank's processes are at work.

A rank that completes no step need not hang: it may be compiling, saving or downloading. So the agent measures the CPU
use and the I/O of the rank and its descendants, in successive windows of time.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.sampler import Sampler, Totals, has_new_child, transferred
from zrun.core.ipc.heartbeat import Flag
from zrun.decisions.hang.gaps import SHORTEST_GAP_S

STILL_S: Final = 0.75
"""A rank is stalled after this long without progress and without entering or leaving a collective."""

WINDOW_S: Final = 0.5
"""The minimum window for CPU and I/O rates, because reports can follow each other immediately."""
WORKING_CPU: Final = 0.1
"""Cores; the threads of an idle rank use less."""
BUSY_IO: Final = 256 << 10
"""Bytes per second, by system calls or page faults, above which a rank counts as busy with I/O.

A save or load exceeds this rate; logging from a hung rank's threads does not.
"""
LEAST_BYTES_PER_S: Final = 1024
"""Heartbeats and polls stay below this rate."""


def time_suspended(elapsed_s: float) -> float:
    """Return for how long the agent has not run between two measurements, which are normally a second apart."""
    return elapsed_s - 1.0 if elapsed_s > SHORTEST_GAP_S else 0.0


@dataclass(slots=True)
class ProcessSample:
    """The latest measurements of one rank. HeartbeatMonitor sets those from `state` to `worked_at`."""

    totals: Totals
    """Those at the end of the last window."""
    state: str = "?"
    """The letter from /proc: R runs, S sleeps, D is uninterruptible, and T or t is stopped. "?" without a process."""
    stopped_s: float = 0.0
    """How long it has been stopped."""
    tracer: str = ""
    """In state t, what holds it stopped (tracers.py)."""
    runnable_s: float = 0.0
    """For how long every sample has found it in state R."""
    worked_at: float = 0.0
    """When the process last showed work after its script had ended."""

    # The results of the last window
    cpu: float = 0.0
    """The cores used in the last window: 2.0 if the CPU time has grown by 1 s in 0.5 s."""
    busy_io: bool = False
    """Whether its I/O in the last window exceeded BUSY_IO, during a stall."""
    lingers_actively: bool = False
    """Whether, after its script's end, it has printed, moved any notable data or started a child."""
    _lingering_totals: Totals | None = None

    def measure(
        self, worker: WorkerRecord, now: float, still_s: float, sampler: Sampler, rank_pids: Collection[int]
    ) -> tuple[float, bool]:
        """Return the cores that the rank uses, and whether it is busy with I/O.

        `still_s` is the time since the rank's last progress. The fields are updated at most once per WINDOW_S.
        """
        before = self.totals
        elapsed_s = now - before.at
        if elapsed_s < WINDOW_S:
            return self.cpu, self.busy_io and worker.alive

        if worker.alive and worker.pid:
            is_stalled = still_s >= STILL_S
            has_script_ended = bool(worker.flags & (Flag.FINISHED | Flag.ERROR_REPORT))
            self.totals = sampler.read(worker, rank_pids, now, in_full=is_stalled or has_script_ended)
            # After the script's end, the work of a tracker's threads is what the process stays for, so any sign counts.
            if has_script_ended:
                if time_suspended(elapsed_s):  # it may have been suspended too, so its idle time starts over
                    self.worked_at = now
                self.lingers_actively = is_stalled and (
                    self._poll_data_moved(sampler, still_s) or has_new_child(self.totals.family[1:], now - still_s)
                )
        else:
            self.totals = replace(before, at=now)

        if self.totals.cpu_s >= before.cpu_s:  # otherwise a process left the tree with its CPU time
            self.cpu = (self.totals.cpu_s - before.cpu_s) / elapsed_s
        # I/O from before the stall, such as the last step's save, must not count.
        is_window_in_stall = still_s >= elapsed_s
        self.busy_io = is_window_in_stall and (self.totals.file_bytes - before.file_bytes) / elapsed_s >= BUSY_IO
        return self.cpu, self.busy_io and worker.alive

    def _poll_data_moved(self, sampler: Sampler, still_s: float) -> bool:
        """Whether the rank has moved data since the previous call in the same stall, as in a slow upload."""
        before = self._lingering_totals
        after = self._lingering_totals = self.totals
        if before is None or after.at - before.at > still_s:
            return False  # this is the first sample of this stall

        if sampler.storage_may_block(still_s):
            return True
        # Any output or new connection counts, however small.
        if after.output_stats != before.output_stats or after.sockets.keys() - before.sockets.keys():
            return True

        moved_bytes = transferred(before.sockets, after.sockets)
        if not sampler.may_be_dumping(before.at):
            moved_bytes += after.file_bytes - before.file_bytes
        return moved_bytes >= LEAST_BYTES_PER_S * (after.at - before.at)
