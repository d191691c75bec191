"""The rank's side of a heartbeat block: writes its status (0.2 µs per store) and reads the agent's requests.

Forked children, such as DataLoader workers, must not write to it.

In `layout.U64.pack_into(self._map, layout.STEP, step)`, U64 is a `struct.Struct` and STEP is the field's offset. Some
fields are assigned as a slice instead, because `pack_into` first clears the bytes, and the agent might read that zero.
"""

import functools
import json
import mmap
import os
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.batches.batch_id import BatchId
from zrun.core.host.procfs import read_start_time
from zrun.core.ipc import heartbeat as layout
from zrun.core.ipc.device_status import DeviceStatus
from zrun.core.ipc.group_position import POINT_TO_POINT
from zrun.core.ipc.time_keeper import TimeKeeper

_POINT_TO_POINT_OPS: Final = frozenset(layout.OP_CODE[name] for name in POINT_TO_POINT)
_PHASES: Final = tuple(layout.Phase)
_MAX_READS: Final = 1000
"""The retry limit, so that an agent that died in the middle of a write cannot block the rank."""


@dataclass(frozen=True, slots=True)
class StopRequest:
    """A request to stop or save. `confirmed` means that all ranks have acknowledged it, so `step` is final."""

    kind: layout.StopKind
    sequence: int
    step: int
    confirmed: bool
    deadline: float
    signal: int = 0
    """The signal that caused a stop, or 0."""


@functools.cache
def _bits(flags: int) -> frozenset[int]:
    """Split a combination of flags into the single flags."""
    return frozenset(int(flag) for flag in layout.Flag if flag & flags)


class HeartbeatWriter:
    """Publishes one rank's progress in the block that its agent has created. heartbeat.py explains each field.

    The methods store directly into shared memory, so the agent can read the last state even of a rank that is stuck or
    dead. A counter that announces a change, such as PROGRESS or COLL_SEQ, is written after the fields that describe it.

    The constructor raises OSError or ValueError if `path` is not a heartbeat block.
    """

    def __init__(self, path: Path) -> None:
        self._open(path)
        self._flags: set[int] = set()
        self._put_flags()  # clear any flags from before an exec
        self.time_keeper = TimeKeeper(self._map, self.rank)
        """Adds up how the rank spends its time: on data, other ranks, evaluations and saves."""
        self.sharded_module_number = 0
        """The number of the sharded module that the next collectives serve, or 0."""
        self.phase = self._read_phase()
        """The current phase, and the name that the script has given it, or ""."""

        self._progress = 0
        self._meetings = 0
        self._coll_seq = 0
        self._group_seqs: dict[int, int] = {}
        """The number of collectives entered in each process group. `_coll_seq` counts those of all groups."""
        self._unfinished: dict[int, bytes] = {}
        """The record of each unfinished collective, oldest first."""

    def _open(self, path: Path) -> None:
        self.path = path
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), layout.SIZE)
        magic, version, self.rank, self.attempt, _, _, made_at = layout.HEADER.unpack_from(self._map)
        if magic != layout.MAGIC or version != layout.VERSION:
            raise ValueError(f"{path} is not a heartbeat of version {layout.VERSION}")
        # Complete the agent's header with this process's pid and start time.
        layout.HEADER.pack_into(
            self._map, 0, magic, version, self.rank, self.attempt, os.getpid(), read_start_time(), made_at
        )

    def move_to(self, path: Path) -> None:
        """Continue in another block, before the first step and the first collective. Raises OSError or ValueError."""
        status = self._map[layout.PHASE : layout.ORDER_AT]
        self._open(path)
        self._map[layout.PHASE : layout.ORDER_AT] = status
        self.time_keeper.move_to(self._map, self.rank)
        self.enter_phase(*self.phase)

    def raise_flag(self, flag: layout.Flag) -> None:
        self._flags.update(_bits(flag))
        self._put_flags()

    def lower_flag(self, flag: layout.Flag) -> None:
        self._flags.difference_update(_bits(flag))
        self._put_flags()

    def has_flag(self, flag: layout.Flag) -> bool:
        return flag in self._flags

    def _put_flags(self) -> None:
        """Write the flags, repeating if a signal handler or another thread changes them concurrently."""
        written = -1
        while written != (flags := sum(self._flags)):
            self._map[layout.FLAGS : layout.FLAGS + layout.U32.size] = layout.U32.pack(flags)
            written = flags

    def record_watcher_alive(self) -> None:
        """Record that the watcher thread has acquired the GIL."""
        layout.F64.pack_into(self._map, layout.BEAT_AT, time.monotonic())

    # Phases and steps

    def record_progress(self) -> None:
        """Record progress, which resets the watchdog's timer."""
        self._progress += 1
        layout.F64.pack_into(self._map, layout.PROGRESS_AT, time.monotonic())
        layout.U64.pack_into(self._map, layout.PROGRESS, self._progress)

    def enter_phase(self, phase: layout.Phase, name: str = "") -> None:
        """Record the start of a phase. `name` is for Phase.OWN, and is cut to 32 bytes."""
        raw = name.encode()[: layout.PHASE_NAME_LEN].ljust(layout.PHASE_NAME_LEN, b"\0")
        self._map[layout.PHASE_NAME : layout.PHASE_NAME + layout.PHASE_NAME_LEN] = raw
        layout.F64.pack_into(self._map, layout.PHASE_AT, time.monotonic())
        layout.U8.pack_into(self._map, layout.PHASE, phase)
        self.phase = self._read_phase()
        self.time_keeper.enter_phase(phase)
        self.record_progress()

    def _read_phase(self) -> tuple[layout.Phase, str]:
        phase = _PHASES[self._map[layout.PHASE]]
        if not self._map[layout.PHASE_NAME]:
            return phase, ""
        raw = self._map[layout.PHASE_NAME : layout.PHASE_NAME + layout.PHASE_NAME_LEN]
        return phase, raw.rstrip(b"\0").decode("utf-8", "replace")

    def begin_step(self, step: int, batch: BatchId | None) -> None:
        """Record the start of a step, which counts from 1, and its batch if that is known."""
        if batch is not None:
            layout.BATCH.pack_into(self._map, layout.BATCH_AT, batch.epoch, batch.ordinal, batch.digest)
        layout.U64.pack_into(self._map, layout.STEP, step)
        self.record_progress()

    def complete_step(self, step: int, step_s: float) -> None:
        self.time_keeper.complete_step(step)
        layout.F64.pack_into(self._map, layout.STEP_S, step_s)
        layout.U64.pack_into(self._map, layout.COMPLETED, step)
        self.record_progress()

    def set_device_step(self, step: int) -> None:
        layout.U64.pack_into(self._map, layout.DEVICE_STEP, step)

    def set_total(self, steps: int) -> None:
        layout.U64.pack_into(self._map, layout.TOTAL_STEPS, steps)

    def total_steps(self) -> int:
        """The number of the training's last step, or 0 if it is unknown."""
        return int(layout.U64.unpack_from(self._map, layout.TOTAL_STEPS)[0])

    def step(self) -> int:
        return int(layout.U64.unpack_from(self._map, layout.STEP)[0])

    def completed_step(self) -> int:
        return int(layout.U64.unpack_from(self._map, layout.COMPLETED)[0])

    def batch(self) -> str | None:
        epoch, ordinal, digest = layout.BATCH.unpack_from(self._map, layout.BATCH_AT)
        return str(BatchId(epoch, ordinal, digest)) if ordinal else None

    # Snapshots, memory, the device and metrics

    def record_snapshot(self, step: int, size: int, kept_step: int = 0) -> None:
        """Record a snapshot of `step`, of which this rank's part has `size` bytes. The other slot has `kept_step`."""
        self._map[layout.KEPT_STEP : layout.KEPT_STEP + layout.U64.size] = layout.U64.pack(kept_step)
        layout.U64.pack_into(self._map, layout.MEMORY_BYTES, size)
        layout.U64.pack_into(self._map, layout.MEMORY_STEP, step + 1)  # plus one, so that 0 can mean "no snapshot"

    def forget_snapshot(self) -> None:
        self.record_snapshot(-1, 0)  # this step is stored as 0

    def put_staged_bytes(self, size: int) -> None:
        """Publish the size of the buffers into which this rank copies its state for a save."""
        self._map[layout.STAGED_BYTES : layout.STAGED_BYTES + layout.U64.size] = layout.U64.pack(size)

    def put_gpu_memory(self, memory: layout.GpuMemory) -> None:
        for index, size in enumerate(memory):
            at = layout.GPU_MEMORY + index * layout.U64.size
            self._map[at : at + layout.U64.size] = layout.U64.pack(size)

    def put_state_bytes(self, size: int) -> None:
        """Publish how much of the job's state a save of the script may copy to this node."""
        self._map[layout.STATE_BYTES : layout.STATE_BYTES + layout.U64.size] = layout.U64.pack(size)

    def put_device_wait(self, share: float | None) -> None:
        """Publish the share of a step in which the device waits for other ranks. None means that it is unknown."""
        # The share is stored plus one, so that 0 can mean "never written". A stored -1 means "unknown".
        stored = -1.0 if share is None else 1.0 + share
        self._map[layout.DEVICE_WAIT : layout.DEVICE_WAIT + layout.F64.size] = layout.F64.pack(stored)
        if share is None:
            self.time_keeper.forget_device_wait()
        else:
            self.time_keeper.set_device_wait(share)

    def put_device_status(self, status: DeviceStatus | None) -> None:
        """Publish the device's status, or withdraw it with None.

        The record has a sequence lock: a counter that is odd during a write, so that a reader can discard a torn
        record. A write takes it from 4 to 5 and then to 6. A withdrawal leaves it at 5.
        """
        raw = status.pack() if status is not None else b""
        lock = layout.U64.unpack_from(self._map, layout.DEVICE_LOCK)[0] | 1
        layout.U64.pack_into(self._map, layout.DEVICE_LOCK, lock)
        if raw:
            self._map[layout.DEVICE_STATUS : layout.DEVICE_STATUS + len(raw)] = raw
            layout.U64.pack_into(self._map, layout.DEVICE_LOCK, lock + 1)

    def put_metrics(self, metrics: dict[str, Any]) -> None:
        """Publish the metrics as JSON. If that exceeds 640 bytes, the agent keeps seeing the previous ones."""
        raw = json.dumps(metrics).encode()
        if len(raw) > layout.METRICS_MAX:
            return

        # The sequence lock is odd during the write.
        lock = layout.U32.unpack_from(self._map, layout.METRICS_LOCK)[0] + 1
        layout.U32.pack_into(self._map, layout.METRICS_LOCK, lock)
        self._map[layout.METRICS : layout.METRICS + len(raw)] = raw
        layout.U32.pack_into(self._map, layout.METRICS_LEN, len(raw))
        # The mask keeps the lock even, and within 32 bits.
        layout.U32.pack_into(self._map, layout.METRICS_LOCK, (lock + 1) & 0xFFFFFFFE)

    # Meetings

    def enter_meeting(self, channel: int) -> None:
        """Record arrival at a *meeting*, one of zrun's own exchanges. Arriving and leaving count as progress.

        `channel` numbers the connections that it uses. It is 0 if a rank may leave before all have arrived.
        """
        self.record_progress()
        layout.U32.pack_into(self._map, layout.MEETING_CHANNEL, channel)
        self.raise_flag(layout.Flag.MEETING)

    def leave_meeting(self, *, counts: bool) -> None:
        """Record the end of a meeting. It `counts` as completed unless its channel was 0 or it ended with an error."""
        self.record_progress()
        self._meetings += counts
        layout.U32.pack_into(self._map, layout.MEETING_CHANNEL, 0)
        layout.U64.pack_into(self._map, layout.MEETINGS_COMPLETED, self._meetings)
        self.lower_flag(layout.Flag.MEETING)

    # Collectives. The COLL_* fields describe the newest. A *ring* holds the last 64, each in the slot of its number
    # modulo 64.

    def enter_collective(
        self, op: int, group: int, size: int, *, blocking: bool = False, in_background: bool = False
    ) -> int:
        """Record arrival at a collective; returns its sequence number in this rank, counted from 1."""
        self._coll_seq = sequence = self._coll_seq + 1
        now = time.monotonic()
        group_seq = self._group_seqs.get(group, 0)
        if op not in _POINT_TO_POINT_OPS:  # the group's other ranks do not see a send or a receive
            group_seq += 1
        self._group_seqs[group] = group_seq

        slot = layout.RING_AT + (sequence % layout.RING_SLOTS) * layout.SLOT_SIZE
        # The 0.0 is the time of leaving, which `leave_collective` fills in.
        module = self.sharded_module_number
        record = layout.RING.pack(
            sequence, size, now, 0.0, group_seq, group, op, blocking, module, self.step(), in_background
        )
        self._map[slot : slot + layout.RING.size] = record
        self._unfinished[sequence] = record

        layout.U64.pack_into(self._map, layout.COLL_GROUP_SEQ, group_seq)
        layout.U64.pack_into(self._map, layout.COLL_BYTES, size)
        layout.U32.pack_into(self._map, layout.COLL_GROUP, group)
        layout.U8.pack_into(self._map, layout.COLL_OP, op)
        self._map[layout.COLL_IN_BACKGROUND] = in_background
        layout.F64.pack_into(self._map, layout.COLL_ENTERED_AT, now)
        layout.U64.pack_into(self._map, layout.COLL_SEQ, sequence)
        return sequence

    def leave_collective(self, sequence: int) -> None:
        """Record the end of a collective.

        Asynchronous collectives can end in any order. If 5 and 7 have ended and 6 has not, COLL_DONE is 5.
        """
        now = time.monotonic()
        del self._unfinished[sequence]
        layout.F64.pack_into(self._map, layout.COLL_LEFT_AT, now)
        if self._in_ring(sequence):
            slot = layout.RING_AT + (sequence % layout.RING_SLOTS) * layout.SLOT_SIZE
            layout.F64.pack_into(self._map, slot + layout.SLOT_LEFT_AT, now)
        layout.U64.pack_into(self._map, layout.COLL_DONE, self._oldest_unfinished() - 1)

    def show_oldest(self, sequences: Iterable[int]) -> None:
        """Keep these unfinished collectives, each group's oldest, readable after the ring has lost them.

        If collective 6 is still pending when 70 takes its slot, its record is copied to the slots at OLDEST_AT. The
        copy needs no clearing, because the agent ignores it once COLL_DONE has reached 6.
        """
        if self._in_ring(self._oldest_unfinished()):
            return
        lost = [self._unfinished[sequence] for sequence in sequences if not self._in_ring(sequence)]
        slots = b"".join(record.ljust(layout.SLOT_SIZE, b"\0") for record in lost[: layout.OLDEST_SLOTS])
        size = layout.OLDEST_SLOTS * layout.SLOT_SIZE
        self._map[layout.OLDEST_AT : layout.OLDEST_AT + size] = slots.ljust(size, b"\0")

    def _oldest_unfinished(self) -> int:
        """Return the number of the oldest unfinished collective, or of the next one if all have finished."""
        return next(iter(self._unfinished), self._coll_seq + 1)

    def _in_ring(self, sequence: int) -> bool:
        return sequence > self._coll_seq - layout.RING_SLOTS

    def current_collective_name(self) -> str | None:
        """Return a name such as `all_reduce #17` while the rank is inside a collective."""
        sequence = int(layout.U64.unpack_from(self._map, layout.COLL_SEQ)[0])
        if sequence == layout.U64.unpack_from(self._map, layout.COLL_DONE)[0]:
            return None
        return f"{layout.OPS[self._map[layout.COLL_OP]]} #{sequence}"

    def collective_entered_at(self) -> float:
        """When the rank entered its newest collective, or 0.0."""
        return float(layout.F64.unpack_from(self._map, layout.COLL_ENTERED_AT)[0])

    def host_moved_at(self) -> float:
        """When the rank last made progress or entered a collective."""
        (progress_at,) = layout.F64.unpack_from(self._map, layout.PROGRESS_AT)
        (entered_at,) = layout.F64.unpack_from(self._map, layout.COLL_ENTERED_AT)
        return float(max(progress_at, entered_at))

    def stop_recording(self) -> None:
        """The recorder has failed, so the rank must not appear to stay in its last collective."""
        self.lower_flag(layout.Flag.RECORDER)
        layout.U64.pack_into(self._map, layout.COLL_DONE, layout.U64.unpack_from(self._map, layout.COLL_SEQ)[0])

    def forget_collectives(self) -> None:
        """Count the collectives from 1 again."""
        self._coll_seq = 0
        self._group_seqs.clear()
        self._unfinished.clear()
        # Each of these regions ends at the offset of whatever follows it in the block.
        for start, end in (
            (layout.COLL_SEQ, layout.METRICS_LOCK),  # the fields of the newest collective
            (layout.RING_AT, layout.DEVICE_LOCK),  # the ring
            (layout.OLDEST_AT, layout.SIZE),  # the copies that `show_oldest` has made
        ):
            self._map[start:end] = bytes(end - start)

    # The agent's requests for evidence and memory

    def flight_dump_request_count(self) -> int:
        """How often the agent has asked for torch's flight recorder."""
        return int(layout.U64.unpack_from(self._map, layout.FLIGHT_ASKED)[0])

    def profile_asked(self) -> int:
        return int(layout.U64.unpack_from(self._map, layout.PROFILE_ASKED)[0])

    def abort_asked(self) -> bool:
        return bool(self._map[layout.ABORT_ASKED])

    def memory_limit(self, use: layout.RankMemory) -> int | None:
        """The bytes that the ranks of this node may hold for `use`, or None if the agent has not said."""
        stored = int(layout.U64.unpack_from(self._map, layout.MEMORY_LIMITS + use * layout.U64.size)[0])
        return stored - 1 if stored else None  # the limit is stored plus one, so that 0 can mean "never written"

    def must_release_memory(self, use: layout.RankMemory) -> bool:
        """Whether the agent wants back what the ranks hold for `use`."""
        return bool(self._map[layout.MEMORY_WANTED + use])

    def mirrored_step(self) -> int:
        return int(layout.U64.unpack_from(self._map, layout.MIRRORED_STEP)[0])

    def mirror_wait_s(self) -> float:
        """How long the next periodic snapshot must wait, so that the agent can copy (mirror) another node's."""
        until = float(layout.F64.unpack_from(self._map, layout.MIRROR_BUSY_UNTIL)[0])
        return max(0.0, until - time.monotonic())

    # The *control block* is the part that the agent writes, to ask for a stop or a save at a certain step. For example:
    #
    # 1. The agent writes request 1, "stop after step 41". Each rank reads it with `stop_request`.
    # 2. A rank that has not passed step 41 calls `acknowledge(1)`. If any rank has, request 2 names a later step.
    # 3. Once all ranks have acknowledged a request, the agent marks it as `confirmed`, and they stop after its step.

    def stop_request(self) -> StopRequest | None:
        """Return the request in the control block, or None.

        A read that overlaps a write is retried, because missing a request once could mean passing its stop step.
        """
        for _ in range(_MAX_READS):
            fields = layout.ORDER.unpack_from(self._map, layout.ORDER_AT)
            lock, kind, signal, sequence, step, confirmed_sequence, deadline = fields
            # The agent was not writing if the sequence lock is even, and has not changed during the read.
            is_consistent = not lock & 1 and layout.U64.unpack_from(self._map, layout.ORDER_AT)[0] == lock
            if is_consistent:
                if not kind:
                    return None
                # The agent confirms a request by storing its sequence number a second time.
                return StopRequest(
                    layout.StopKind(kind), sequence, step, confirmed_sequence == sequence, deadline, signal
                )
        return None

    def read_stop_reason(self) -> str:
        """Return the reason for the current request."""
        encoded = self._map[layout.ORDER_REASON_AT : layout.ORDER_REASON_AT + layout.ORDER_REASON_SIZE]
        return encoded.partition(b"\0")[0].decode("utf-8", "ignore")

    def acknowledge(self, sequence: int) -> None:
        """This rank saw stop request `sequence` while at or before its step."""
        layout.U64.pack_into(self._map, layout.ACK_SEQ, sequence)
