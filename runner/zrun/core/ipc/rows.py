"""The 64-byte status row that an agent reports per rank. The coordinator stores rows without parsing them.

An agent reports every rank about once a second, so the rows must be cheap even for thousands of ranks. `RankRow` is the
decoded form. `count_completed` and `summarize_worst_values` answer frequent questions from the bytes directly.
"""

import struct
from dataclasses import dataclass
from enum import IntFlag
from typing import Final

from zrun.core.batches.batch_id import BatchId
from zrun.core.ipc.heartbeat import OPS, Phase

ROW: Final = struct.Struct("<IIQQfffffIIIBcHBH?")
"""The fields are named in `RankRow.unpack`."""
_SHARE_SCALE: Final = 65534
"""A `wait_share` of 0..1 is stored as 1..65535, because 0 stands for None."""
assert ROW.size == 64, ROW.size


class RowFlag(IntFlag):
    ALIVE = 1
    IN_COLLECTIVE = 2
    STOPS_AT_STEP = 4
    """The rank obeys requests to stop or save at the end of a step."""
    RECORDER = 8
    """Its collectives are recorded."""
    FINISHED = 16
    """Ended by itself with code 0."""
    FAILED = 32
    """Ended otherwise."""
    IO_MOVING = 64
    """/proc/PID/io of the rank or its children moved since the last report."""
    ERROR_REPORT = 128
    """The rank has written its report of an error."""
    IN_LOADER = 256
    """The rank is waiting for its next batch."""
    NODE_OTHERS_RUN = 512
    """Set on a stopped rank (T): another rank of the node ran meanwhile."""
    STEPPING = 1024
    """At least one step was completed in this attempt."""
    GIL_HELD = 2048
    """No Python thread of it has run for a while, though it is not stopped."""
    AT_WORK = 4096
    """Its newest stack is inside a save, a compilation or an evaluation, and it has not moved since."""
    UNSEEN = 8192
    """The process has executed another program, so a stale heartbeat does not indicate a hang."""
    DEVICE_STALLED = 16384
    """Its accelerator has queued work and does not advance."""
    ACTIVE = 32768
    """It makes no progress, but works, as agent/monitor/work.py defines it."""


# Plain integers, which `count_completed` tests much faster than enum members.
_FINISHED: Final = int(RowFlag.FINISHED)
_STEPPING: Final = int(RowFlag.STEPPING)
_DONE: Final = int(Phase.DONE)


@dataclass(frozen=True, slots=True)
class RankRow:
    """One rank's status at the time of a report.

    `cpu_cores_used` is the average since the last report. `state` is the process state of /proc (R, S, D, T or Z), or
    `?`. T means that the process is stopped.
    """

    rank: int
    pid: int
    step: int
    phase: Phase
    batch: BatchId | None
    progress_age_s: float
    phase_age_s: float
    step_s: float
    collectives_entered: int
    coll_age_s: float
    """Since the current collective was entered, or since the last one was left."""
    coll_op: str
    cpu_cores_used: float
    state: str
    flags: RowFlag
    stopped_s: float = 0.0
    """How long the process has been in state T."""
    wait_share: float | None = None
    """The fraction of time spent in collectives over at least the last ten steps, or None if unknown."""
    is_in_meeting: bool = False
    """It waits for the other ranks in one of zrun's own exchanges."""

    @property
    def has_finished(self) -> bool:
        """Whether the script has finished. A lingering process is not a hang; its agent terminates it."""
        return RowFlag.FINISHED in self.flags or self.phase is Phase.DONE

    def pack(self) -> bytes:
        """Encode the row. A stopped rank uses no CPU, so that field carries its `stopped_s`, negated."""
        batch = self.batch or BatchId(0, 0, 0)
        return ROW.pack(
            self.rank,
            self.pid,
            self.step,
            self.collectives_entered,
            self.progress_age_s,
            self.phase_age_s,
            self.step_s,
            self.coll_age_s,
            -self.stopped_s if self.state == "T" else self.cpu_cores_used,
            batch.epoch,
            batch.ordinal,
            batch.digest,
            self.phase,
            self.state.encode()[:1],
            self.flags,
            OPS.index(self.coll_op),
            0 if self.wait_share is None else 1 + round(self.wait_share * _SHARE_SCALE),
            self.is_in_meeting,
        )

    @classmethod
    def unpack(cls, row: bytes | memoryview) -> "RankRow":
        """Raises struct.error for a wrong length and ValueError for invalid values."""
        (
            rank,
            pid,
            step,
            collectives_entered,
            progress_age,
            phase_age,
            step_s,
            coll_age,
            cpu_or_stopped,
            epoch,
            ordinal,
            digest,
            phase,
            state,
            flags,
            op,
            scaled_wait_share,
            is_in_meeting,
        ) = ROW.unpack(row)
        if op >= len(OPS):
            raise ValueError(f"unknown collective {op}")

        letter = state.decode("ascii", "replace")
        return cls(
            rank=rank,
            pid=pid,
            step=step,
            phase=Phase(phase),
            batch=BatchId(epoch, ordinal, digest) if ordinal else None,
            progress_age_s=progress_age,
            phase_age_s=phase_age,
            step_s=step_s,
            collectives_entered=collectives_entered,
            coll_age_s=coll_age,
            coll_op=OPS[op],
            cpu_cores_used=0.0 if letter == "T" else cpu_or_stopped,
            state=letter,
            flags=RowFlag(flags),
            stopped_s=-cpu_or_stopped if letter == "T" else 0.0,
            wait_share=(scaled_wait_share - 1) / _SHARE_SCALE if scaled_wait_share else None,
            is_in_meeting=is_in_meeting,
        )


def pack_rows(rows: list[RankRow]) -> bytes:
    return b"".join(row.pack() for row in rows)


def unpack_rows(block: bytes) -> list[RankRow]:
    """Raises ValueError if the block is not a whole number of rows."""
    if len(block) % ROW.size:
        raise ValueError(f"{len(block)} bytes are not rows of {ROW.size}")
    return [RankRow.unpack(block[at : at + ROW.size]) for at in range(0, len(block), ROW.size)]


def count_completed(block: bytes) -> tuple[int, int]:
    """Return (number of ranks, newest step that all have completed) without building RankRows.

    The step is 0 if there is none. A malformed block gives (0, 0).
    """
    if len(block) % ROW.size:
        return 0, 0

    least_completed = None
    ranks = 0
    for row in ROW.iter_unpack(block):
        # The indices are positions in ROW.
        step = row[2]
        phase = row[12]
        flags = row[14]
        op = row[15]
        if phase >= len(Phase) or op >= len(OPS):
            return 0, 0

        if not flags & _STEPPING:
            completed = 0
        elif flags & _FINISHED or phase == _DONE:
            completed = step
        else:
            completed = max(step - 1, 0)  # `step` is still under way
        least_completed = completed if least_completed is None else min(least_completed, completed)
        ranks += 1
    return ranks, least_completed or 0


@dataclass(frozen=True, slots=True)
class RowSummary:
    """Over many ranks: the least step, the longest time without progress, the slowest last step."""

    ranks: int
    step: int
    max_progress_age_s: float
    step_s: float


def summarize_worst_values(block: bytes) -> RowSummary | None:
    """Aggregate the rows without building RankRows (0.4 µs per rank).

    Returns None if there are none. Raises ValueError for a wrong length.
    """
    if len(block) % ROW.size:
        raise ValueError(f"{len(block)} bytes are not rows of {ROW.size}")
    # These positions in ROW are the step, the time since the last progress, and the step time.
    values = [(row[2], row[4], row[6]) for row in ROW.iter_unpack(block)]
    if not values:
        return None
    steps, ages, times = zip(*values, strict=True)
    return RowSummary(len(values), min(steps), max(ages), max(times))
