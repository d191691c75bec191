"""Observes an attempt's ranks through their heartbeat blocks and /proc, and builds the rows of the report.

This needs no cooperation from a rank, so it also works when the rank is stopped or native code holds the GIL.

A *row* is one rank's entry in the node's report. A rank without progress may still be at work, so its row has these
signs:

    cpu         the cores that the rank and its descendants use
    IO_MOVING   they read or write as fast as a save or a load does
    ACTIVE      they print, move some data, or have started a process during the stall (activity.py)
    AT_WORK     the rank's stack is in a save, a compilation or the like (stack_activity.py)

The *watcher* is zrun's thread in each rank, whose regular *beat* shows that Python can still run there.
"""

import time
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.activity import Activity, has_new_child
from zrun.agent.monitor.log_steps import LogSteps
from zrun.agent.monitor.stack_activity import StackActivity, place_of
from zrun.agent.monitor.wait_share import WaitShares
from zrun.agent.monitor.waiting import Waiting
from zrun.core.host import procfs
from zrun.core.host.clock import StallTolerantClock
from zrun.core.host.procfs import read_proc
from zrun.core.ipc.group_position import GroupPosition, position_on_device, positions_in
from zrun.core.ipc.heartbeat import OPS, Flag, Phase, RankMemory, heartbeat_path
from zrun.core.ipc.heartbeat_reader import CollectiveRecord, HeartbeatReader, HeartbeatState
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.decisions.stop_step import StopProposal
from zrun.wire.report import Wait

STOPPED_S: Final = 0.5
"""How long a rank must be in state T to count as stopped. The agent's own stalls do not count."""

BLOCKED_S: Final = 1.0
"""The GIL counts as blocked after this long without a beat from the watcher thread, which runs every 50 ms."""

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
class _ProcessSample:
    """The latest sample of one rank's process."""

    state: str = "?"
    """The letter from /proc: R runs, S sleeps, D waits for I/O, and T or t is stopped. "?" if there is no process."""
    cpu_s: float = 0.0
    """The CPU time of the rank and its descendants so far."""
    io: int = 0
    """The bytes that they have read and written so far."""
    window_start_cpu_s: float = 0.0
    window_start_io: int = 0
    window_start_at: float = 0.0
    """The start of the current window. The two fields above are the totals at that time."""
    cpu: float = 0.0
    """The cores used in the last window."""
    busy_io: bool = False
    """Whether its I/O in the last window exceeded BUSY_IO, during a stall. This gives the flag IO_MOVING."""
    transfers: bool = False
    """Whether it has printed or moved any notable data during a stall, even slowly (activity.py)."""
    active: bool = False
    """Whether it `transfers`, or has started a child during the stall. This gives the flag ACTIVE."""
    worked_at: float = 0.0
    """When the process last showed work after its script had ended."""
    stopped_s: float = 0.0


class HeartbeatMonitor:
    """Monitors one attempt's local ranks.

    On every poll, `read` returns their heartbeats and `sample` notes their process states. For each report, `rows` adds
    their CPU use and other signs of work, from which the coordinator judges hangs. Requests to the ranks are written to
    the same shared memory. Raises OSError or ValueError if a heartbeat block cannot be mapped.
    """

    def __init__(self, shm_dir: Path, ranks: list[int], now: float, steps: LogSteps) -> None:
        self._rank_pids: set[int] = set()
        self._samples: dict[int, _ProcessSample] = {}
        self._readers: dict[int, HeartbeatReader] = {}
        for rank in ranks:
            self.add_rank(rank, heartbeat_path(shm_dir, rank), now)

        self._clock = StallTolerantClock(now)
        self._wait_shares = WaitShares()
        self._steps = steps
        self.stack_activity = StackActivity()
        self.activity = Activity()
        self._waiting = Waiting()
        self._waits_checked_at = now

    def add_rank(self, rank: int, block: Path, now: float) -> None:
        self._readers[rank] = HeartbeatReader(block)
        self._samples[rank] = _ProcessSample(window_start_at=now)

    def close(self) -> None:
        while self._readers:
            self._readers.popitem()[1].close()

    def read(self) -> dict[int, HeartbeatState]:
        heartbeats = {rank: reader.read() for rank, reader in self._readers.items()}
        # Each reading is also a sample of how much of its time a rank waits in collectives.
        self._wait_shares.record(heartbeats)
        # `_steps` adds the steps that were recognized in the ranks' printed lines.
        return self._steps.apply_to({rank: self._with_exit_work(rank, state) for rank, state in heartbeats.items()})

    def _with_exit_work(self, rank: int, heartbeat: HeartbeatState) -> HeartbeatState:
        """If the script has ended, add when its process last showed work, which tells a slow exit from a hung one."""
        sample = self._samples[rank]
        now = time.monotonic()
        if not heartbeat.flags & (Flag.FINISHED | Flag.ERROR_REPORT) or sample.state == "?":
            return heartbeat

        worker = WorkerRecord(rank, heartbeat.pid, heartbeat)
        cpu, busy_io = self._measure_usage(worker, sample, now, now - moved_at(heartbeat))
        if cpu >= WORKING_CPU or busy_io or sample.active or sample.state in "RD":  # running, or waiting for I/O
            sample.worked_at = now
        return replace(heartbeat, worked_at=sample.worked_at)

    def working(self) -> frozenset[int]:
        """Return the ranks that computed, moved data or printed when the rows were last built."""
        samples = self._samples.items()
        return frozenset(
            rank for rank, sample in samples if sample.cpu >= WORKING_CPU or sample.busy_io or sample.transfers
        )

    def any_stopped(self) -> bool:
        """Return whether a signal or a debugger had stopped a rank at the last sample."""
        return any(sample.state in ("T", "t") for sample in self._samples.values())

    def ring(self, rank: int) -> list[CollectiveRecord]:
        """Return the rank's recent collectives, from the ring buffer in its heartbeat block."""
        return self._readers[rank].ring() if rank in self._readers else []

    def standings(self, workers: dict[int, WorkerRecord], now: float) -> dict[int, list[GroupPosition]]:
        """Return each stalled rank's position in its process groups, or every rank's once one has failed.

        The most recently used group is last. A group without recent collectives has position 0.
        """
        # A rank that has exited without finishing its script has failed.
        failed = any(not worker.alive and not worker.finished for worker in workers.values())
        positions: dict[int, list[GroupPosition]] = {}
        for rank, reader in self._readers.items():
            heartbeat = reader.read()
            # Skip a rank that has never entered a collective, and one that is advancing in a healthy job.
            if not heartbeat.coll_seq or (not failed and now - moved_at(heartbeat) < STILL_S):
                continue
            group_codes = workers[rank].groups if rank in workers else set()
            records = self.ring(rank)
            host_positions = positions_in(records, group_codes)
            positions[rank] = list((host_positions | _device_positions(heartbeat, host_positions, records)).values())
        return positions

    def waiting(self, living: Iterable[WorkerRecord], now: float) -> dict[int, Wait]:
        """Return the kind of wait for each rank that is suspected of a hang but waits on purpose."""
        # Frequent wake-ups show that a rank polls. A stack dump wakes it too, so wake-ups during one must not count.
        disturbed = self.activity.may_be_dumping(self._waits_checked_at)
        self._waits_checked_at = now

        waits = {}
        for worker in living:
            if worker.heartbeat is None or not worker.pid:
                continue
            # The rank's counters of progress identify its current stall.
            progress_mark = place_of(worker.heartbeat)
            if (stack := self.stack_activity.take_new(worker.heartbeat)) is not None:
                self._waiting.examine(worker.rank, worker.pid, progress_mark, stack, worker.bound)
            if wait_kind := self._waiting.reason(worker.rank, worker.pid, progress_mark, now, disturbed=disturbed):
                waits[worker.rank] = wait_kind
        return waits

    # --- requests to the ranks, in the part of each heartbeat block called its control block

    def request_flight_dump(self, rank: int) -> None:
        """Ask a rank to dump torch's flight recorder."""
        if rank in self._readers:
            self._readers[rank].request_flight_dump()

    def request_profile(self, rank: int, request: int) -> None:
        if rank in self._readers:
            self._readers[rank].request_profile(request)

    def request_abort(self) -> None:
        """Ask every rank to abort its device communicators."""
        for reader in self._readers.values():
            reader.request_abort()

    def limit_memory(self, use: RankMemory, limit: int, *, wanted: bool) -> None:
        """Tell every rank the node's limit for `use`, and whether to free that memory."""
        for reader in self._readers.values():
            reader.limit_memory(use, limit, wanted=wanted)

    def delay_snapshots(self, until: float) -> None:
        """Ask every rank to take no periodic snapshot before this monotonic time."""
        for reader in self._readers.values():
            reader.delay_snapshots(until)

    def write_order(self, ask: StopProposal, deadline: float, why: str) -> None:
        """Write a request to every rank's control block. `deadline` is Unix time."""
        confirmed = ask.sequence if ask.confirmed else 0
        for reader in self._readers.values():
            reader.write_order(ask.kind, ask.sequence, ask.step, confirmed, deadline, why, signal=ask.signal)

    # --- process states and rows

    def sample(self, pids: dict[int, int], now: float) -> None:
        """Sample each live rank's process state and track how long it has been stopped."""
        elapsed_s = self._clock.tick(now)
        self._rank_pids = set(pids.values())
        for rank, sample in self._samples.items():
            stat = procfs.read_stat(pids[rank]) if rank in pids else None
            sample.state = stat.state if stat else "?"
            sample.stopped_s = sample.stopped_s + elapsed_s if sample.state in ("T", "t") else 0.0

    def rows(self, workers: dict[int, WorkerRecord], now: float) -> list[RankRow]:
        """Build one report row per rank. `now` is monotonic; CPU and I/O cover at least WINDOW_S."""
        # For each rank: is another local rank alive and not stopped?
        others_run = {
            rank: any(sample.state in "RSD" for other, sample in self._samples.items() if other != rank)
            for rank in self._samples
        }
        return [
            self._row(workers[rank], sample, now, others_run=others_run[rank])
            for rank, sample in sorted(self._samples.items())
            if rank in workers
        ]

    def _row(self, worker: WorkerRecord, sample: _ProcessSample, now: float, *, others_run: bool) -> RankRow:
        heartbeat = worker.heartbeat
        if heartbeat is None:
            return RankRow(
                rank=worker.rank,
                pid=worker.pid,
                step=0,
                phase=Phase.BOOT,
                batch=None,
                age_s=0.0,
                phase_age_s=0.0,
                step_s=0.0,
                coll_seq=0,
                coll_age_s=0.0,
                coll_op="none",
                cpu=0.0,
                state=sample.state,
                flags=RowFlag.ALIVE if worker.alive and worker.pid else RowFlag(0),
            )

        cpu, busy_io = self._measure_usage(worker, sample, now, now - moved_at(heartbeat))
        stopped = sample.state in ("T", "t")
        flags = _flags(worker, heartbeat, busy_io=busy_io)
        # An UNSEEN rank has called exec, and has no watcher any more.
        is_observable = not stopped and RowFlag.ALIVE in flags and RowFlag.UNSEEN not in flags
        if is_observable and heartbeat.beat_at and now - heartbeat.beat_at >= BLOCKED_S:
            flags |= RowFlag.GIL_HELD
        if sample.active:
            flags |= RowFlag.ACTIVE
        if self.stack_activity.is_busy(heartbeat, now, cpu):
            flags |= RowFlag.AT_WORK
        # This tells a single stopped rank apart from a job that was suspended as a whole.
        if stopped and sample.stopped_s >= STOPPED_S and others_run:
            flags |= RowFlag.NODE_OTHERS_RUN

        coll_at = heartbeat.coll_entered_at if heartbeat.in_collective else heartbeat.coll_left_at
        coll_at = max(coll_at, heartbeat.device.moved_at if heartbeat.device else 0.0)
        return RankRow(
            rank=worker.rank,
            pid=worker.pid or heartbeat.pid,
            step=heartbeat.step,
            phase=heartbeat.phase,
            batch=heartbeat.batch,
            age_s=_age(heartbeat.progress_at, now),
            phase_age_s=_age(heartbeat.phase_at, now),
            step_s=heartbeat.step_s,
            coll_seq=heartbeat.coll_seq,
            coll_age_s=_age(coll_at, now),
            coll_op=heartbeat.coll_op,
            cpu=cpu,
            state="T" if stopped else sample.state,
            flags=flags,
            stopped_s=sample.stopped_s,
            meeting=Flag.MEETING in heartbeat.flags,
            wait_share=self._wait_shares.fraction(worker.rank),
        )

    def _measure_usage(
        self, worker: WorkerRecord, sample: _ProcessSample, now: float, still_s: float
    ) -> tuple[float, bool]:
        """Return the cores that the rank uses, and whether it is busy with I/O.

        `still_s` is the time since the rank's last progress. The `sample` is updated at most once per WINDOW_S.
        """
        elapsed_s = now - sample.window_start_at
        if elapsed_s < WINDOW_S:
            return sample.cpu, sample.busy_io and worker.alive

        if worker.alive and worker.pid:
            # Include the rank's children, which may do the training, except those that are ranks themselves.
            descendants = procfs.descendants(worker.pid, self._rank_pids)
            family = [worker.pid, *descendants]
            sample.io = sum(_io_bytes(pid) for pid in family)
            sample.cpu_s = sum(_cpu_s(pid) for pid in family)

            is_stalled = still_s >= STILL_S
            sample.transfers = is_stalled and self.activity.transfers(worker.rank, family, sample.io, still_s, now)
            # While the rank waits for a DataLoader, a new child may just be that loader's worker, which may be hung.
            new_child_counts = is_stalled and Flag.IN_LOADER not in worker.flags
            sample.active = sample.transfers or (new_child_counts and has_new_child(descendants, now - still_s))

        if sample.cpu_s >= sample.window_start_cpu_s:  # otherwise a process left the tree with its CPU time
            sample.cpu = (sample.cpu_s - sample.window_start_cpu_s) / elapsed_s
        # I/O from before the stall, such as the last step's save, must not count.
        is_window_in_stall = still_s >= elapsed_s
        sample.busy_io = is_window_in_stall and (sample.io - sample.window_start_io) / elapsed_s >= BUSY_IO

        sample.window_start_cpu_s = sample.cpu_s
        sample.window_start_io = sample.io
        sample.window_start_at = now
        return sample.cpu, sample.busy_io and worker.alive


def _device_positions(
    heartbeat: HeartbeatState, host: dict[int, GroupPosition], records: list[CollectiveRecord]
) -> dict[int, GroupPosition]:
    """Return the GPU's position in each group for which it should replace the host's.

    The host only enqueues a GPU's collectives, so the GPU's position is normally the true one. The host's stays if the
    host is blocked in a collective of that group while the GPU has not stalled.
    """
    if not heartbeat.device:
        return {}

    positions = {}
    for position in heartbeat.device.positions:
        is_host_blocked = position.group in host and host[position.group].inside
        if position.op < len(OPS) and (heartbeat.device_stalled or not is_host_blocked):
            positions[position.group] = position_on_device(position, records)
    return positions


def _flags(worker: WorkerRecord, heartbeat: HeartbeatState, *, busy_io: bool) -> RowFlag:
    conditions = {
        RowFlag.ALIVE: worker.alive and bool(worker.pid),
        RowFlag.IN_COLLECTIVE: heartbeat.in_collective,
        RowFlag.DEVICE_STALLED: heartbeat.device_stalled,
        RowFlag.STOPS_AT_STEP: Flag.STOPS_AT_STEP in heartbeat.flags,
        RowFlag.RECORDER: Flag.RECORDER in heartbeat.flags,
        RowFlag.FINISHED: worker.finished,
        RowFlag.FAILED: not worker.alive and not worker.finished,
        RowFlag.IO_MOVING: busy_io,
        RowFlag.ERROR_REPORT: worker.error_report is not None,
        RowFlag.IN_LOADER: Flag.IN_LOADER in heartbeat.flags,
        RowFlag.STEPPING: heartbeat.completed > 0,
        RowFlag.UNSEEN: Flag.REPLACED in heartbeat.flags,
    }
    return RowFlag(sum(flag.value for flag, applies in conditions.items() if applies))


def moved_at(heartbeat: HeartbeatState) -> float:
    """Return when the rank last made progress of any kind, on the host or on its device."""
    return max(
        heartbeat.progress_at,
        heartbeat.coll_entered_at,
        heartbeat.coll_left_at,
        heartbeat.device.moved_at if heartbeat.device else 0.0,
    )


def _age(at: float, now: float) -> float:
    return max(0.0, now - at) if at else 0.0


def _cpu_s(pid: int) -> float:
    """Return CPU time including reaped children, so that a tree's total does not drop when one exits."""
    stat = procfs.read_stat(pid)
    return stat.cpu_s + stat.reaped_cpu_s if stat else 0.0


def _io_bytes(pid: int) -> int:
    """Return the bytes read and written so far, or 0 if unavailable."""
    lines = read_proc(pid, "io").splitlines()
    # rchar and wchar count system calls. read_bytes also sees the page faults that read a mapped file.
    return sum(int(line.split()[1]) for line in lines if line.startswith((b"rchar", b"wchar", b"read_bytes")))
