"""The rank's side of a heartbeat block: writes its status (0.2 µs per store) and reads the control block.

Forked children, such as DataLoader workers, must not write to it.
"""

import functools
import json
import mmap
import os
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.batches.batch_id import BatchId
from zrun.core.host.procfs import read_start_time
from zrun.core.ipc import heartbeat as d
from zrun.core.ipc.device_status import DeviceStatus
from zrun.core.ipc.group_position import POINT_TO_POINT
from zrun.core.ipc.time_keeper import TimeKeeper

_PAIRED: Final = frozenset(d.OP_CODE[name] for name in POINT_TO_POINT)
_PHASES: Final = tuple(d.Phase)
_MAX_READS: Final = 1000
"""The retry limit, so that an agent that died in the middle of a write cannot block the rank."""


@dataclass(frozen=True, slots=True)
class StopRequest:
    """The content of the control block. `confirmed` means that all ranks have acknowledged it, so `step` is final."""

    kind: d.StopKind
    sequence: int
    step: int
    confirmed: bool
    deadline: float
    signal: int = 0
    """The signal that caused a stop, or 0."""


@functools.cache
def _bits(flags: int) -> frozenset[int]:
    return frozenset(int(flag) for flag in d.Flag if flag & flags)


class HeartbeatWriter:
    """Publishes one rank's progress in the block that its agent has created. heartbeat.py explains each field.

    The methods store directly into shared memory, so the agent can read the last state even of a rank that is stuck or
    dead. A counter that announces a change, such as PROGRESS or COLL_SEQ, is written after the fields that describe it.

    The constructor raises OSError or ValueError if `path` is not a heartbeat block.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), d.SIZE)
        magic, version, self.rank, self.attempt, _, _, made_at = d.HEADER.unpack_from(self._map)
        if magic != d.MAGIC or version != d.VERSION:
            raise ValueError(f"{path} is not a heartbeat of version {d.VERSION}")
        d.HEADER.pack_into(
            self._map, 0, magic, version, self.rank, self.attempt, os.getpid(), read_start_time(), made_at
        )

        self._flags: set[int] = set()
        self._put_flags()  # clear any flags from before an exec
        self.time = TimeKeeper(self._map, self.rank)
        self.module = 0
        """The number of the sharded module that the next collectives serve, or 0."""
        self.phase = self._read_phase()
        """The current phase, and its own name or ""."""

        self._progress = 0
        self._meetings = 0
        self._meeting_thread = threading.get_ident()
        self._coll_seq = 0
        self._group_seqs: dict[int, int] = {}
        self._unfinished: dict[int, bytes] = {}
        """The record of each unfinished collective, oldest first."""

    def raise_flag(self, flag: d.Flag) -> None:
        self._flags.update(_bits(flag))
        self._put_flags()

    def lower_flag(self, flag: d.Flag) -> None:
        self._flags.difference_update(_bits(flag))
        self._put_flags()

    def has_flag(self, flag: d.Flag) -> bool:
        return flag in self._flags

    def _put_flags(self) -> None:
        """Write the flags, repeating if a signal handler or another thread changes them concurrently."""
        written = -1
        while written != (flags := sum(self._flags)):
            # pack_into clears the bytes first, so a reader could see no flags at all.
            self._map[d.FLAGS : d.FLAGS + d.U32.size] = d.U32.pack(flags)
            written = flags

    def beat(self) -> None:
        """Record that the watcher thread has acquired the GIL."""
        d.F64.pack_into(self._map, d.BEAT_AT, time.monotonic())

    def flight_asked(self) -> int:
        """How often the agent has asked for torch's flight recorder."""
        return int(d.U64.unpack_from(self._map, d.FLIGHT_ASKED)[0])

    def profile_asked(self) -> int:
        return int(d.U64.unpack_from(self._map, d.PROFILE_ASKED)[0])

    def abort_asked(self) -> bool:
        return bool(self._map[d.ABORT_ASKED])

    def memory_limit(self, use: d.RankMemory) -> int | None:
        """The bytes that the ranks of this node may hold for `use`, or None if the agent has not said."""
        stored = int(d.U64.unpack_from(self._map, d.MEMORY_LIMITS + use * d.U64.size)[0])
        return stored - 1 if stored else None

    def memory_wanted(self, use: d.RankMemory) -> bool:
        """Whether the agent wants back what the ranks hold for `use`."""
        return bool(self._map[d.MEMORY_WANTED + use])

    def mirror_wait_s(self) -> float:
        """How long the agent wants the next periodic snapshot to wait for the node's mirror."""
        until = float(d.F64.unpack_from(self._map, d.MIRROR_BUSY_UNTIL)[0])
        return max(0.0, until - time.monotonic())

    def put_staged_bytes(self, size: int) -> None:
        self._map[d.STAGED_BYTES : d.STAGED_BYTES + d.U64.size] = d.U64.pack(size)

    def put_gpu_memory(self, memory: d.GpuMemory) -> None:
        for index, size in enumerate(memory):
            at = d.GPU_MEMORY + index * d.U64.size
            self._map[at : at + d.U64.size] = d.U64.pack(size)

    def put_state_bytes(self, size: int) -> None:
        self._map[d.STATE_BYTES : d.STATE_BYTES + d.U64.size] = d.U64.pack(size)

    def put_device_wait(self, share: float | None) -> None:
        """Publish the share of a step in which the device waits for other ranks. None means that it is unknown."""
        self._map[d.DEVICE_WAIT : d.DEVICE_WAIT + d.F64.size] = d.F64.pack(-1.0 if share is None else 1.0 + share)
        if share is None:
            self.time.forget_device_wait()
        else:
            self.time.set_device_wait(share)

    def collective_entered_at(self) -> float:
        """When the rank entered its newest collective, or 0.0."""
        return float(d.F64.unpack_from(self._map, d.COLL_ENTERED_AT)[0])

    def host_moved_at(self) -> float:
        """When the rank last made progress or entered a collective."""
        return float(max(d.F64.unpack_from(self._map, at)[0] for at in (d.PROGRESS_AT, d.COLL_ENTERED_AT)))

    def put_device_status(self, status: DeviceStatus | None) -> None:
        """Publish the device's status. None withdraws the previous one, by leaving the lock odd."""
        raw = status.pack() if status is not None else b""
        lock = d.U64.unpack_from(self._map, d.DEVICE_LOCK)[0] | 1
        d.U64.pack_into(self._map, d.DEVICE_LOCK, lock)
        if raw:
            self._map[d.DEVICE_STATUS : d.DEVICE_STATUS + len(raw)] = raw
            d.U64.pack_into(self._map, d.DEVICE_LOCK, lock + 1)

    def stop_recording(self) -> None:
        """The recorder has failed, so the rank must not appear to stay in its last collective."""
        self.lower_flag(d.Flag.RECORDER)
        d.U64.pack_into(self._map, d.COLL_DONE, d.U64.unpack_from(self._map, d.COLL_SEQ)[0])

    def progressed(self) -> None:
        """Record progress, which resets the watchdog's timer."""
        self._progress += 1
        d.F64.pack_into(self._map, d.PROGRESS_AT, time.monotonic())
        d.U64.pack_into(self._map, d.PROGRESS, self._progress)

    def enter_phase(self, phase: d.Phase, name: str = "") -> None:
        """Record the start of a phase. `name` is for Phase.OWN, and is cut to 32 bytes."""
        raw = name.encode()[: d.PHASE_NAME_LEN].ljust(d.PHASE_NAME_LEN, b"\0")
        self._map[d.PHASE_NAME : d.PHASE_NAME + d.PHASE_NAME_LEN] = raw
        d.F64.pack_into(self._map, d.PHASE_AT, time.monotonic())
        d.U8.pack_into(self._map, d.PHASE, phase)
        self.phase = self._read_phase()
        self.time.enter_phase(phase)
        self.progressed()

    def _read_phase(self) -> tuple[d.Phase, str]:
        phase = _PHASES[self._map[d.PHASE]]
        if not self._map[d.PHASE_NAME]:
            return phase, ""
        raw = self._map[d.PHASE_NAME : d.PHASE_NAME + d.PHASE_NAME_LEN]
        return phase, raw.rstrip(b"\0").decode("utf-8", "replace")

    def copied(self, step: int, size: int) -> None:
        """Record a snapshot of `step`, of which this rank's part has `size` bytes."""
        d.U64.pack_into(self._map, d.MEMORY_BYTES, size)
        d.U64.pack_into(self._map, d.MEMORY_STEP, step + 1)

    def forget_copy(self) -> None:
        """Record that the snapshots are gone."""
        self.copied(-1, 0)

    def begin_step(self, step: int, batch: BatchId | None) -> None:
        """Record the start of a step, which counts from 1, and its batch if that is known."""
        if batch is not None:
            d.BATCH.pack_into(self._map, d.BATCH_AT, batch.epoch, batch.ordinal, batch.digest)
        d.U64.pack_into(self._map, d.STEP, step)
        self.progressed()

    def complete_step(self, step: int, step_s: float) -> None:
        self.time.complete_step(step)
        d.F64.pack_into(self._map, d.STEP_S, step_s)
        d.U64.pack_into(self._map, d.COMPLETED, step)
        self.progressed()

    def set_total(self, steps: int) -> None:
        d.U64.pack_into(self._map, d.TOTAL_STEPS, steps)

    def total(self) -> int:
        """The number of the training's last step, or 0 if it is unknown."""
        return int(d.U64.unpack_from(self._map, d.TOTAL_STEPS)[0])

    def step(self) -> int:
        return int(d.U64.unpack_from(self._map, d.STEP)[0])

    def completed(self) -> int:
        return int(d.U64.unpack_from(self._map, d.COMPLETED)[0])

    def batch(self) -> str | None:
        epoch, ordinal, digest = d.BATCH.unpack_from(self._map, d.BATCH_AT)
        return str(BatchId(epoch, ordinal, digest)) if ordinal else None

    def enter_meeting(self, channel: int) -> None:
        """Record arrival at one of zrun's own exchanges. Arriving and leaving count as progress."""
        self._meeting_thread = threading.get_ident()
        self.progressed()
        d.U32.pack_into(self._map, d.MEETING_CHANNEL, channel)
        self.raise_flag(d.Flag.MEETING)

    def leave_meeting(self, *, counts: bool) -> None:
        self.progressed()
        self._meetings += counts
        d.U32.pack_into(self._map, d.MEETING_CHANNEL, 0)
        d.U64.pack_into(self._map, d.MEETINGS_COMPLETED, self._meetings)
        self.lower_flag(d.Flag.MEETING)

    def enter_collective(
        self, op: int, group: int, size: int, *, blocking: bool = False, on_device: bool = False
    ) -> int:
        """Record arrival at a collective; returns its sequence number in this rank, counted from 1."""
        self._coll_seq = sequence = self._coll_seq + 1
        now = time.monotonic()
        group_seq = self._group_seqs.get(group, 0) + (op not in _PAIRED)
        self._group_seqs[group] = group_seq

        slot = d.RING_AT + (sequence % d.RING_SLOTS) * d.SLOT_SIZE
        record = d.RING.pack(sequence, size, now, 0.0, group_seq, group, op, blocking, self.module, self.step())
        self._map[slot : slot + d.RING.size] = record
        self._unfinished[sequence] = record

        d.U64.pack_into(self._map, d.COLL_GROUP_SEQ, group_seq)
        d.U64.pack_into(self._map, d.COLL_BYTES, size)
        d.U32.pack_into(self._map, d.COLL_GROUP, group)
        d.U8.pack_into(self._map, d.COLL_OP, op)
        # On a device, autograd's threads start collectives for the training thread.
        self._map[d.COLL_IN_BACKGROUND] = not on_device and threading.get_ident() != self._meeting_thread
        d.F64.pack_into(self._map, d.COLL_ENTERED_AT, now)
        d.U64.pack_into(self._map, d.COLL_SEQ, sequence)
        return sequence

    def forget_collectives(self) -> None:
        """Count the collectives from 1 again."""
        self._coll_seq = 0
        self._group_seqs.clear()
        self._unfinished.clear()
        # Clear the newest collective, the ring, and the slots of the oldest unfinished collectives.
        for start, end in ((d.COLL_SEQ, d.METRICS_LOCK), (d.RING_AT, d.DEVICE_LOCK), (d.OLDEST_AT, d.SIZE)):
            self._map[start:end] = bytes(end - start)

    def leave_collective(self, sequence: int) -> None:
        """Record the end of a collective."""
        now = time.monotonic()
        del self._unfinished[sequence]
        d.F64.pack_into(self._map, d.COLL_LEFT_AT, now)
        if self._in_ring(sequence):
            slot = d.RING_AT + (sequence % d.RING_SLOTS) * d.SLOT_SIZE
            d.F64.pack_into(self._map, slot + 24, now)
        d.U64.pack_into(self._map, d.COLL_DONE, self._oldest_unfinished() - 1)

    def show_oldest(self, sequences: Iterable[int]) -> None:
        """Keep these unfinished collectives, each group's oldest, readable after the ring has lost them."""
        if self._in_ring(self._oldest_unfinished()):
            return  # the agent ignores earlier records, because they are below COLL_DONE
        lost = [self._unfinished[sequence] for sequence in sequences if not self._in_ring(sequence)]
        slots = b"".join(record.ljust(d.SLOT_SIZE, b"\0") for record in lost[: d.OLDEST_SLOTS])
        size = d.OLDEST_SLOTS * d.SLOT_SIZE
        self._map[d.OLDEST_AT : d.OLDEST_AT + size] = slots.ljust(size, b"\0")

    def _oldest_unfinished(self) -> int:
        return next(iter(self._unfinished), self._coll_seq + 1)

    def _in_ring(self, sequence: int) -> bool:
        return sequence > self._coll_seq - d.RING_SLOTS

    def collective(self) -> str | None:
        """Return a name such as `all_reduce #17` while the rank is inside a collective."""
        sequence = int(d.U64.unpack_from(self._map, d.COLL_SEQ)[0])
        if sequence == d.U64.unpack_from(self._map, d.COLL_DONE)[0]:
            return None
        return f"{d.OPS[self._map[d.COLL_OP]]} #{sequence}"

    def put_metrics(self, metrics: dict[str, Any]) -> None:
        """Publish the metrics as JSON. An update larger than 640 bytes is ignored."""
        raw = json.dumps(metrics).encode()
        if len(raw) > d.METRICS_MAX:
            return
        lock = d.U32.unpack_from(self._map, d.METRICS_LOCK)[0] + 1
        d.U32.pack_into(self._map, d.METRICS_LOCK, lock)
        self._map[d.METRICS : d.METRICS + len(raw)] = raw
        d.U32.pack_into(self._map, d.METRICS_LEN, len(raw))
        d.U32.pack_into(self._map, d.METRICS_LOCK, (lock + 1) & 0xFFFFFFFE)

    def stop_request(self) -> StopRequest | None:
        """Return the request in the control block, or None.

        A read that overlaps a write is retried, because missing a request once could mean passing its stop step.
        """
        for _ in range(_MAX_READS):
            lock, kind, signal, sequence, step, confirmed, deadline = d.ORDER.unpack_from(self._map, d.ORDER_AT)
            if not lock & 1 and d.U64.unpack_from(self._map, d.ORDER_AT)[0] == lock:
                if not kind:
                    return None
                return StopRequest(d.StopKind(kind), sequence, step, confirmed == sequence, deadline, signal)
        return None

    def read_stop_reason(self) -> str:
        """Return the reason for the current request."""
        encoded = self._map[d.ORDER_REASON_AT : d.ORDER_REASON_AT + d.ORDER_REASON_SIZE]
        return encoded.partition(b"\0")[0].decode("utf-8", "ignore")

    def acknowledge(self, sequence: int) -> None:
        """This rank saw stop request `sequence` while at or before its step."""
        d.U64.pack_into(self._map, d.ACK_SEQ, sequence)
