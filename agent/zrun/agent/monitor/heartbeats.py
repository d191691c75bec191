"""Observes an attempt's ranks through their heartbeat blocks and /proc, and builds the rows of the report.

This needs no cooperation from a rank, so it also works when the rank is stopped or native code holds the GIL.

A *row* is one rank's entry in the node's report. A process's `state` is its letter from /proc, such as R for running
and T for stopped, or "?" if there is no process.
"""

import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.log_steps import LogSteps
from zrun.agent.monitor.process_sample import STILL_S, WORKING_CPU, ProcessSample
from zrun.agent.monitor.rank_rows import build_row, row_flags, row_without_heartbeat
from zrun.agent.monitor.sampler import Sampler, Totals
from zrun.agent.monitor.stack_activity import StackActivity, place_of
from zrun.agent.monitor.stalls import Stalls
from zrun.agent.monitor.tracers import describe_tracer
from zrun.agent.monitor.wait_share import WaitShares
from zrun.agent.monitor.waiting import Waiting
from zrun.core.host import procfs
from zrun.core.host.clock import StallTolerantClock
from zrun.core.ipc.group_position import GroupPosition, position_on_device, positions_in
from zrun.core.ipc.heartbeat import OPS, Flag, RankMemory, heartbeat_path
from zrun.core.ipc.heartbeat_reader import CollectiveRecord, HeartbeatReader, HeartbeatState
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.decisions.stop_step import StopProposal
from zrun.wire.report import Wait

_NO_PROCESS: Final = "?"
_STARVED_S: Final = 2.0
"""A process that stays in state R for this long works, even if a crowded node gives it hardly any CPU time."""
_STOPPED_STATES: Final = ("T", "t")
"""Stopped by a signal, and by a debugger."""


class HeartbeatMonitor:
    """Monitors one attempt's local ranks.

    On every poll, `read` returns their heartbeats and `sample` notes their process states. For each report, `rows` adds
    their CPU use and other signs of work, from which the coordinator judges hangs. Requests to the ranks are written to
    the same shared memory. Raises OSError or ValueError if a heartbeat block cannot be mapped.
    """

    def __init__(self, shm_dir: Path, ranks: list[int], now: float, steps: LogSteps) -> None:
        self._rank_pids: set[int] = set()
        self._samples: dict[int, ProcessSample] = {}
        self._readers: dict[int, HeartbeatReader] = {}
        for rank in ranks:
            self.add_rank(rank, heartbeat_path(shm_dir, rank), now)

        self._clock = StallTolerantClock(now)
        self._wait_shares = WaitShares()
        self._log_steps = steps
        self.script_steps = LogSteps(None)
        """If these are ranks that the script has started: the steps that the script prints."""
        self.stack_activity = StackActivity()
        self.sampler = Sampler()
        self._stalls = Stalls(self.sampler)
        self._waiting = Waiting()
        self._waits_checked_at = now

    def add_rank(self, rank: int, block: Path, now: float) -> None:
        self._readers[rank] = HeartbeatReader(block)
        self._samples[rank] = ProcessSample(Totals(at=now))

    def close(self) -> None:
        while self._readers:
            self._readers.popitem()[1].close()

    def read(self) -> dict[int, HeartbeatState]:
        heartbeats = {rank: reader.read() for rank, reader in self._readers.items()}
        # Each reading also helps to estimate how much of its time a rank waits in collectives.
        self._wait_shares.record(heartbeats)
        # Add the steps that were recognized in the ranks' printed lines.
        return self._log_steps.apply_to({rank: self._with_exit_work(rank, state) for rank, state in heartbeats.items()})

    def _with_exit_work(self, rank: int, heartbeat: HeartbeatState) -> HeartbeatState:
        """If the script has ended, add when its process last showed work, which tells a slow exit from a hung one."""
        sample = self._samples[rank]
        now = time.monotonic()
        has_script_ended = heartbeat.flags & (Flag.FINISHED | Flag.ERROR_REPORT)
        if not has_script_ended or sample.state == _NO_PROCESS:
            return heartbeat

        worker = WorkerRecord(rank, heartbeat.pid, heartbeat)
        cpu, busy_io = sample.measure(worker, now, now - moved_at(heartbeat), self.sampler, self._rank_pids)
        # A loop that polls is caught in state R at times. That may only prolong the short wait for a rank that has
        # raised. In state D, a process waits for I/O.
        runs = sample.runnable_s >= _STARVED_S if Flag.FINISHED in heartbeat.flags else sample.state == "R"
        if cpu >= WORKING_CPU or busy_io or sample.lingers_actively or runs or sample.state == "D":
            sample.worked_at = now
        return replace(heartbeat, worked_at=sample.worked_at)

    def working_ranks(self) -> frozenset[int]:
        """Return the ranks that made no progress, but worked, when the rows were last built."""
        return frozenset(filter(self._stalls.works, self._samples))

    def any_stopped(self) -> bool:
        """Return whether a signal or a debugger had stopped a rank at the last sample."""
        return any(sample.state in _STOPPED_STATES for sample in self._samples.values())

    def traced_samples(self) -> dict[int, ProcessSample]:
        """Return the last sample of each rank that a tracer held stopped then."""
        return {rank: sample for rank, sample in self._samples.items() if sample.tracer}

    def recent_collectives(self, rank: int) -> list[CollectiveRecord]:
        """Return the rank's recent collectives, from the ring buffer in its heartbeat block."""
        return self._readers[rank].read_recent_collectives() if rank in self._readers else []

    def group_positions(self, workers: dict[int, WorkerRecord], now: float) -> dict[int, list[GroupPosition]]:
        """Return each stalled rank's position in its process groups, or every rank's once one has failed.

        The most recently used group is last. A group without recent collectives has position 0.
        """
        # A rank that has exited without finishing its script has failed.
        has_any_failed = any(not worker.alive and not worker.finished for worker in workers.values())
        positions: dict[int, list[GroupPosition]] = {}
        for rank, reader in self._readers.items():
            heartbeat = reader.read()
            if not heartbeat.collectives_entered:
                continue
            # Positions serve to explain a hang or a failure, so an advancing rank of a healthy job needs none.
            if not has_any_failed and now - moved_at(heartbeat) < STILL_S:
                continue
            group_codes = workers[rank].groups if rank in workers else set()
            records = self.recent_collectives(rank)
            host_positions = positions_in(records, group_codes)
            positions[rank] = list((host_positions | _device_positions(heartbeat, host_positions, records)).values())
        return positions

    def deliberate_waits(self, living: Iterable[WorkerRecord], now: float) -> dict[int, Wait]:
        """Return what each stalled rank waits for. Only suspects are examined for the reasons of waiting.py."""
        # Frequent wake-ups show that a rank polls. A stack dump wakes it too, so wake-ups during one must not count.
        disturbed = self.sampler.may_be_dumping(self._waits_checked_at)
        self._waits_checked_at = now

        waits = {}
        for worker in living:
            if worker.heartbeat is None or not worker.pid:
                continue
            # The rank's counters of progress identify its current stall.
            progress_mark = place_of(worker.heartbeat)
            if (stack := self.stack_activity.take_new(worker.heartbeat)) is not None:
                self._waiting.examine(worker.rank, worker.pid, progress_mark, stack, worker.bound_socket_inodes)
                self._waiting.examine_children(worker, moved_at(worker.heartbeat), self._rank_pids)
            other_wait = self._waiting.reason(worker.rank, worker.pid, progress_mark, now, disturbed=disturbed)
            if wait := self._stalls.choose_wait(worker.rank, other_wait, now):
                waits[worker.rank] = wait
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
        """Tell every rank the node's limit for one `use` of memory. If that memory is `wanted` back, they free it."""
        for reader in self._readers.values():
            reader.limit_memory(use, limit, wanted=wanted)

    def delay_snapshots(self, until: float, mirrored_step: int = 0) -> None:
        """Ask every rank to take no periodic snapshot before this monotonic time, and to keep `mirrored_step`."""
        for reader in self._readers.values():
            reader.delay_snapshots(until, mirrored_step)

    def write_order(self, ask: StopProposal, deadline: float, why: str) -> None:
        """Ask every rank to stop or save at the proposed step. `deadline` is Unix time."""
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
            was_runnable = sample.state == "R"
            sample.state = stat.state if stat else _NO_PROCESS
            if sample.state == "t":
                sample.tracer = sample.tracer or describe_tracer(pids[rank])
            elif sample.tracer:
                sample.tracer = ""
                sample.stopped_s = 0.0  # a tracer that lets go may leave it in state T for a moment
            sample.runnable_s = sample.runnable_s + elapsed_s if was_runnable and sample.state == "R" else 0.0
            sample.stopped_s = sample.stopped_s + elapsed_s if sample.state in _STOPPED_STATES else 0.0

    def rows(self, workers: dict[int, WorkerRecord], now: float) -> list[RankRow]:
        """Build one report row per rank. `now` is monotonic."""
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

    def _row(self, worker: WorkerRecord, sample: ProcessSample, now: float, *, others_run: bool) -> RankRow:
        heartbeat = worker.heartbeat
        if heartbeat is None:
            return row_without_heartbeat(worker, sample)
        heartbeat = self.script_steps.apply_to_member(heartbeat)

        cpu, busy_io = sample.measure(worker, now, now - moved_at(heartbeat), self.sampler, self._rank_pids)
        flags = row_flags(worker, heartbeat, sample, now, busy_io=busy_io, others_run=others_run)
        self._stalls.update(worker, sample.totals, moved_at(heartbeat))
        if self._stalls.works(worker.rank):
            flags |= RowFlag.ACTIVE
        # The rank's stack may show that it is in a save, a compilation or the like.
        if self.stack_activity.is_busy(heartbeat, now, cpu):
            flags |= RowFlag.AT_WORK
        wait_share = self._wait_shares.fraction(worker.rank)
        return build_row(worker, heartbeat, sample, now, flags=flags, wait_share=wait_share)


def _device_positions(
    heartbeat: HeartbeatState, host: dict[int, GroupPosition], records: list[CollectiveRecord]
) -> dict[int, GroupPosition]:
    """Return the GPU's position in each group for which it should replace the host's.

    The host only enqueues a GPU's collectives, so the GPU's position is normally the true one. The host's stays if the
    host is blocked in a collective of that group while the GPU has not stalled.
    """
    if not heartbeat.device_status:
        return {}

    positions = {}
    for position in heartbeat.device_status.positions:
        is_host_blocked = position.group in host and host[position.group].is_inside_collective
        is_known_operation = position.op < len(OPS)
        if is_known_operation and (heartbeat.device_stalled or not is_host_blocked):
            positions[position.group] = position_on_device(position, records)
    return positions


def moved_at(heartbeat: HeartbeatState) -> float:
    """Return when the rank last made progress of any kind, on the host or on its device."""
    return max(
        heartbeat.progress_at,
        heartbeat.coll_entered_at,
        heartbeat.coll_left_at,
        heartbeat.device_status.moved_at if heartbeat.device_status else 0.0,
    )
