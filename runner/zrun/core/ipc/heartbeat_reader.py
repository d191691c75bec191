"""The agent's side of a heartbeat block: reads the rank's status and writes the control block.

It only accesses shared memory, so it works even if the rank holds the GIL, is stopped or has died.

The *control block* is the part with the agent's request to stop or save. The *ring* has the rank's last 64 collectives.
A record of several numbers has a *lock*, a counter that is odd during a write. What was read is valid only if the lock
was even, and is still the same afterwards.
"""

import mmap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from zrun.core.batches.batch_id import BatchId
from zrun.core.ipc import heartbeat as layout
from zrun.core.ipc.device_status import PACKED_SIZE, DeviceStatus
from zrun.core.ipc.meetings import MeetingPosition
from zrun.core.ipc.time_account import LOADER, RECORD, Account, LoaderInfo, unpack_accounts
from zrun.core.lenient_json import parse_object


@dataclass(frozen=True, slots=True)
class HeartbeatState:
    """One reading of a heartbeat block. Times are this machine's time.monotonic(), or 0.0 for never.

    heartbeat.py explains the fields. Those named `coll_*` describe the rank's collectives.
    """

    rank: int
    attempt: int
    pid: int

    # Its phase and progress
    phase: layout.Phase
    phase_name: str
    flags: layout.Flag
    step: int
    completed_step: int
    progress_count: int
    """Counts every sign of progress, such as a new step or phase."""
    progress_at: float
    phase_at: float
    step_s: float
    batch: BatchId | None
    total_steps: int
    acknowledged_request_number: int
    """The number of the last request to stop or save that the rank has seen in time."""
    watcher_ran_at: float
    """When the rank's watcher thread last got the GIL."""

    # Its collectives
    collectives_entered: int
    collectives_finished: int
    """The rank has left all collectives up to this number."""
    coll_entered_at: float
    coll_left_at: float
    coll_bytes: int
    coll_group: int
    coll_op: str

    # Its metrics, its memory and other measurements
    metrics: dict[str, Any]
    snapshot_step: int | None = None
    """The step of the newest snapshot."""
    kept_step: int = 0
    """The step of the other snapshot, or 0."""
    memory_bytes: int = 0
    staged_bytes: int = 0
    """The size of the buffers into which the rank copies its state for a save."""
    state_bytes: int = 0
    device_wait: float = 0.0
    """1.25 if the GPU waits for other ranks for 25% of a step. It is -1 if unknown, and 0 for host collectives."""
    device_status: DeviceStatus | None = None
    device_step: int = 0
    gpu_memory: layout.GpuMemory | None = None
    time_account: Account | None = None
    """The seconds that the rank has spent on data, other ranks, evaluations and saves."""
    loader: LoaderInfo | None = None
    worked_at: float = 0.0
    """Added by the agent: when the process last showed work after its script had ended."""
    is_step_printed: bool = False
    """The agent has read the step from the output, through `watchdog.log_pattern`."""
    has_left_newest_collective: bool = False
    """The training has left its newest collective. An older one, or one in the background, may still be pending."""
    meeting_position: MeetingPosition | None = None
    """The rank's position in zrun's own exchanges among all ranks."""

    @property
    def device_stalled(self) -> bool:
        return self.device_status is not None and self.device_status.is_stalled(self.watcher_ran_at)

    @property
    def may_wait_in_collective(self) -> bool:
        """Whether the training is inside a collective, or its stalled device may be, after the host has left it."""
        return self.in_collective or (self.device_stalled and self.collectives_entered > 0)

    @property
    def in_collective(self) -> bool:
        """Whether the training is inside a collective. Those in the background do not count."""
        return self.collectives_entered > self.collectives_finished and not self.has_left_newest_collective


@dataclass(frozen=True, slots=True)
class CollectiveRecord:
    """One of the last 64 collectives of a rank; `left_at` 0.0 while inside."""

    sequence: int
    """Its number among the rank's collectives of all groups."""
    op: str
    group: int
    bytes: int
    entered_at: float
    left_at: float
    step: int
    group_sequence: int
    """Counted from 1 on its group: the number by which ranks are compared."""
    blocking: bool = False
    """The caller is blocked until the collective completes."""
    module: int = 0
    """The number of the sharded module that it serves, or 0."""
    in_background: bool = False
    """Another thread than the training's has called it, as for an asynchronous save."""


class HeartbeatReader:
    """Maps a heartbeat made by `create_heartbeat`. Raises OSError, ValueError."""

    def __init__(self, path: Path) -> None:
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), layout.SIZE)
        if self._map[:8] != layout.MAGIC:
            raise ValueError(f"{path} is not a heartbeat")

    def close(self) -> None:
        self._map.close()

    def _u64(self, at: int) -> int:
        return int(layout.U64.unpack_from(self._map, at)[0])

    def _u32(self, at: int) -> int:
        return int(layout.U32.unpack_from(self._map, at)[0])

    def _f64(self, at: int) -> float:
        return float(layout.F64.unpack_from(self._map, at)[0])

    def read(self) -> HeartbeatState:
        block = self._map
        _, _, rank, attempt, pid, _, _ = layout.HEADER.unpack_from(block)
        epoch, ordinal, digest = layout.BATCH.unpack_from(block, layout.BATCH_AT)

        # Read in this order, so that a collective that runs between the two reads cannot seem done but not entered.
        done = self._u64(layout.COLL_DONE)
        entered = self._u64(layout.COLL_SEQ)
        newest_slot = layout.RING_AT + (entered % layout.RING_SLOTS) * layout.SLOT_SIZE
        has_left_newest = self._f64(newest_slot + layout.SLOT_LEFT_AT) > 0.0
        op = block[layout.COLL_OP]
        if entered > done and block[layout.COLL_IN_BACKGROUND]:
            awaited = self._awaited_by_training()
            has_left_newest = awaited is None
            op = op if awaited is None else layout.OP_CODE[awaited.op]

        phase = block[layout.PHASE]
        name = bytes(block[layout.PHASE_NAME : layout.PHASE_NAME + layout.PHASE_NAME_LEN])

        return HeartbeatState(
            rank=rank,
            attempt=attempt,
            pid=pid,
            phase=layout.Phase(phase) if phase <= layout.Phase.DONE else layout.Phase.OWN,
            phase_name=name.rstrip(b"\0").decode("utf-8", "replace"),
            flags=layout.Flag(self._u32(layout.FLAGS)),
            step=self._u64(layout.STEP),
            completed_step=self._u64(layout.COMPLETED),
            progress_count=self._u64(layout.PROGRESS),
            progress_at=self._f64(layout.PROGRESS_AT),
            phase_at=self._f64(layout.PHASE_AT),
            step_s=self._f64(layout.STEP_S),
            batch=BatchId(epoch, ordinal, digest) if ordinal else None,
            total_steps=self._u64(layout.TOTAL_STEPS),
            acknowledged_request_number=self._u64(layout.ACK_SEQ),
            watcher_ran_at=self._f64(layout.BEAT_AT),
            collectives_entered=entered,
            collectives_finished=done,
            coll_entered_at=self._f64(layout.COLL_ENTERED_AT),
            coll_left_at=self._f64(layout.COLL_LEFT_AT),
            coll_bytes=self._u64(layout.COLL_BYTES),
            coll_group=self._u32(layout.COLL_GROUP),
            coll_op=layout.OPS[op] if op < len(layout.OPS) else "other",
            metrics=self._metrics(),
            # The step is stored plus one, so that 0 can mean "no snapshot".
            snapshot_step=stored_step - 1 if (stored_step := self._u64(layout.MEMORY_STEP)) else None,
            kept_step=self._u64(layout.KEPT_STEP),
            memory_bytes=self._u64(layout.MEMORY_BYTES),
            staged_bytes=self._u64(layout.STAGED_BYTES),
            state_bytes=self._u64(layout.STATE_BYTES),
            device_wait=self._f64(layout.DEVICE_WAIT),
            device_status=self._device_status(),
            device_step=self._u64(layout.DEVICE_STEP),
            gpu_memory=self._gpu_memory(),
            has_left_newest_collective=has_left_newest,
            time_account=unpack_accounts(self._read_unlocked(layout.TIME_ACCOUNT, RECORD.size)).get(rank),
            loader=self._loader(),
            meeting_position=MeetingPosition(
                self._u64(layout.MEETINGS_COMPLETED),
                self._u32(layout.MEETING_CHANNEL),
                bool(block[layout.COLL_IN_BACKGROUND]),
            ),
        )

    def _awaited_by_training(self) -> CollectiveRecord | None:
        """Return the newest collective outside the background, unless that has ended."""
        records = [record for record in self.read_recent_collectives() if not record.in_background]
        return records[-1] if records and not records[-1].left_at else None

    def _read_unlocked(self, at: int, size: int) -> bytes:
        """Read a record that has no lock, and again if it changes. It is written at most a few times per step."""
        first_copy = self._map[at : at + size]
        second_copy = self._map[at : at + size]
        return first_copy if first_copy == second_copy else self._map[at : at + size]

    def _loader(self) -> LoaderInfo | None:
        raw = self._read_unlocked(layout.SLOWEST_LOADER, LOADER.size)
        if not raw.strip(b"\0"):
            return None
        where, workers, persistent = LOADER.unpack(raw)
        return LoaderInfo(where.rstrip(b"\0").decode("utf-8", "replace"), workers, persistent)

    def _gpu_memory(self) -> layout.GpuMemory | None:
        places = range(len(layout.GpuMemory._fields))
        memory = layout.GpuMemory(*(self._u64(layout.GPU_MEMORY + place * layout.U64.size) for place in places))
        return memory if memory.limit else None

    def _metrics(self) -> dict[str, Any]:
        """Return the rank's metrics, or none if it is just writing them."""
        lock = self._u32(layout.METRICS_LOCK)
        size = self._u32(layout.METRICS_LEN)
        if not size or lock & 1 or size > layout.METRICS_MAX:
            return {}
        raw = bytes(self._map[layout.METRICS : layout.METRICS + size])
        return parse_object(raw) if self._u32(layout.METRICS_LOCK) == lock else {}

    def _device_status(self) -> DeviceStatus | None:
        """Return the device's status, or None if it is older than the rank's latest progress or collective."""
        lock = self._u64(layout.DEVICE_LOCK)
        if not lock or lock & 1:
            return None  # it was never written, or is being written
        status = DeviceStatus.unpack(self._map[layout.DEVICE_STATUS : layout.DEVICE_STATUS + PACKED_SIZE])
        is_current = status.host_moved_at == max(self._f64(layout.PROGRESS_AT), self._f64(layout.COLL_ENTERED_AT))
        return status if is_current and self._u64(layout.DEVICE_LOCK) == lock else None

    def read_recent_collectives(self) -> list[CollectiveRecord]:
        """Return the rank's recent collectives, oldest first."""
        # When the ring overwrites a group's oldest unfinished collective, the rank keeps that in an extra slot.
        overwritten = self._records(layout.OLDEST_AT, layout.OLDEST_SLOTS, after=self._u64(layout.COLL_DONE))
        latest = self._records(layout.RING_AT, layout.RING_SLOTS, after=0)
        return sorted([*overwritten, *latest], key=lambda record: record.sequence)

    def _records(self, start: int, slots: int, after: int) -> Iterator[CollectiveRecord]:
        """Yield the records in these slots whose sequence number is above `after`. An unused slot has number 0."""
        for at in range(start, start + slots * layout.SLOT_SIZE, layout.SLOT_SIZE):
            fields = layout.RING.unpack_from(self._map, at)
            seq, size, entered, left, group_seq, group, op, blocking, module, step, in_background = fields
            if seq > after:
                name = layout.OPS[op] if op < len(layout.OPS) else "other"
                yield CollectiveRecord(
                    sequence=seq,
                    op=name,
                    group=group,
                    bytes=size,
                    entered_at=entered,
                    left_at=left,
                    step=step,
                    group_sequence=group_seq,
                    blocking=bool(blocking),
                    module=module,
                    in_background=in_background,
                )

    # Requests to the rank

    def request_flight_dump(self) -> None:
        """Ask the rank to dump torch's flight recorder."""
        layout.U64.pack_into(self._map, layout.FLIGHT_ASKED, self._u64(layout.FLIGHT_ASKED) + 1)

    def request_profile(self, request: int) -> None:
        """Ask the rank for a profile, or withdraw that with 0."""
        self._map[layout.PROFILE_ASKED : layout.PROFILE_ASKED + layout.U64.size] = layout.U64.pack(request)

    def request_abort(self) -> None:
        """Ask the rank to abort its device communicators."""
        layout.U8.pack_into(self._map, layout.ABORT_ASKED, 1)

    def limit_memory(self, use: layout.RankMemory, limit: int, *, wanted: bool) -> None:
        """Say how much the node's ranks may hold for `use`, and whether they must free what they hold."""
        at = layout.MEMORY_LIMITS + use * layout.U64.size
        # The limit is stored plus one, so that 0 can mean "no limit".
        self._map[at : at + layout.U64.size] = layout.U64.pack(limit + 1)  # pack_into would clear the bytes first
        self._map[layout.MEMORY_WANTED + use] = wanted

    def delay_snapshots(self, until: float, mirrored_step: int = 0) -> None:
        """Hold back periodic snapshots until this monotonic time. The request lapses by itself if the agent stalls."""
        self._map[layout.MIRROR_BUSY_UNTIL : layout.MIRROR_BUSY_UNTIL + layout.F64.size] = layout.F64.pack(until)
        self._map[layout.MIRRORED_STEP : layout.MIRRORED_STEP + layout.U64.size] = layout.U64.pack(mirrored_step)

    def write_order(
        self,
        kind: layout.StopKind,
        sequence: int,
        step: int,
        confirmed: int,
        deadline: float,
        why: str = "",
        signal: int = 0,
    ) -> None:
        """Overwrite the control block. The rank reads it at the start of its next step.

        `sequence` numbers the requests. `step` is only a proposal until `confirmed` equals `sequence`.
        """
        # An odd lock tells the rank that a write is under way.
        lock = self._u64(layout.ORDER_AT) | 1
        layout.U64.pack_into(self._map, layout.ORDER_AT, lock)

        encoded = why.encode("utf-8", "replace")[: layout.ORDER_REASON_SIZE - 1]
        reason_end = layout.ORDER_REASON_AT + layout.ORDER_REASON_SIZE
        self._map[layout.ORDER_REASON_AT : reason_end] = encoded.ljust(layout.ORDER_REASON_SIZE, b"\0")

        layout.ORDER.pack_into(self._map, layout.ORDER_AT, lock, kind, signal, sequence, step, confirmed, deadline)
        layout.U64.pack_into(self._map, layout.ORDER_AT, lock + 1)
