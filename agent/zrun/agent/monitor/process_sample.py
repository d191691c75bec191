"""Measures through /proc whether a rank's processes are at work.

A rank that completes no step need not hang: it may be compiling, saving or downloading. So the agent measures the CPU
use and the I/O of the rank and its descendants, in successive windows of time.
"""

from dataclasses import dataclass
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.activity import Activity, has_new_child
from zrun.core.host import procfs
from zrun.core.host.procfs import read_proc
from zrun.core.ipc.heartbeat import Flag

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


@dataclass(slots=True)
class ProcessSample:
    """The latest measurements of one rank. HeartbeatMonitor sets the first three fields, and `measure` the rest."""

    state: str = "?"
    """The letter from /proc: R runs, S sleeps, D waits for I/O, and T or t is stopped. "?" if there is no process."""
    stopped_s: float = 0.0
    """How long it has been stopped."""
    worked_at: float = 0.0
    """When the process last showed work after its script had ended."""

    # Running totals
    cpu_s: float = 0.0
    """The CPU time of the rank and its descendants so far."""
    io: int = 0
    """The bytes that they have read and written so far."""
    window_start_cpu_s: float = 0.0
    window_start_io: int = 0
    window_start_at: float = 0.0
    """The start of the current window. The two fields above are the totals at that time."""

    # The results of the last window
    cpu: float = 0.0
    """The cores used in the last window: 2.0 if `cpu_s` has grown by 1 s in 0.5 s."""
    busy_io: bool = False
    """Whether its I/O in the last window exceeded BUSY_IO, during a stall."""
    lingers_actively: bool = False
    """Whether, after its script's end, it has printed, moved any notable data or started a child (activity.py)."""

    def measure(
        self, worker: WorkerRecord, now: float, still_s: float, activity: Activity, rank_pids: set[int]
    ) -> tuple[float, bool]:
        """Return the cores that the rank uses, and whether it is busy with I/O.

        `still_s` is the time since the rank's last progress. The fields are updated at most once per WINDOW_S.
        """
        elapsed_s = now - self.window_start_at
        if elapsed_s < WINDOW_S:
            return self.cpu, self.busy_io and worker.alive

        if worker.alive and worker.pid:
            # Include the rank's children, which may do the training, except those that are ranks themselves.
            descendants = procfs.descendants(worker.pid, rank_pids)
            family = [worker.pid, *descendants]
            self.io = sum(_io_bytes(pid) for pid in family)
            self.cpu_s = sum(cpu_s(pid) for pid in family)

            # After the script's end, the work of a tracker's threads is what the process stays for, so any sign counts.
            if worker.flags & (Flag.FINISHED | Flag.ERROR_REPORT):
                self.lingers_actively = still_s >= STILL_S and (
                    activity.poll_data_moved(worker.rank, family, self.io, still_s, now)
                    or has_new_child(descendants, now - still_s)
                )

        if self.cpu_s >= self.window_start_cpu_s:  # otherwise a process left the tree with its CPU time
            self.cpu = (self.cpu_s - self.window_start_cpu_s) / elapsed_s
        # I/O from before the stall, such as the last step's save, must not count.
        is_window_in_stall = still_s >= elapsed_s
        self.busy_io = is_window_in_stall and (self.io - self.window_start_io) / elapsed_s >= BUSY_IO

        self.window_start_cpu_s = self.cpu_s
        self.window_start_io = self.io
        self.window_start_at = now
        return self.cpu, self.busy_io and worker.alive


def cpu_s(pid: int) -> float:
    """Return CPU time including reaped children, so that a tree's total does not drop when one exits."""
    stat = procfs.read_stat(pid)
    return stat.cpu_s + stat.reaped_cpu_s if stat else 0.0


def _io_bytes(pid: int) -> int:
    """Return the bytes read and written so far, or 0 if unavailable."""
    lines = read_proc(pid, "io").splitlines()
    # rchar and wchar count system calls. read_bytes also sees the page faults that read a mapped file.
    return sum(int(line.split()[1]) for line in lines if line.startswith((b"rchar", b"wchar", b"read_bytes")))
