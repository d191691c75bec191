"""Summarizes the status of many ranks, such as the step that all have reached.

An agent reports each rank as a *row* of 64 packed bytes (core/ipc/rows.py). A *block* is the rows of one node. For
speed, this module unpacks only the fields that it needs. It does without NumPy, whose import would cost every job more
than it could save here.
"""

import math
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import ROW, RankRow, RowFlag
from zrun.decisions.views.standstill import Motion

LARGEST_WORLD: Final = 1 << 20
"""A reported rank at or above this number is taken for invalid."""
_IDLE_CORES: Final = 0.1
"""A rank that uses less than this share of a core is not computing."""
_PACE: Final = struct.Struct("<8xQ16xf20xBxH4x")
"""Picks these fields out of a packed row: step, step time, phase and flags."""
_MOTION: Final = struct.Struct("<8xQQf4xfff12xBxH4x")
"""The same for step, collective sequence, progress age, step time, collective age, CPU share, phase and flags."""
assert _PACE.size == _MOTION.size == ROW.size

# Plain integers, because an operation on a flag takes a microsecond.
_ALIVE: Final = int(RowFlag.ALIVE)
_FINISHED: Final = int(RowFlag.FINISHED)
_STEPPING: Final = int(RowFlag.STEPPING)
_RECORDER: Final = int(RowFlag.RECORDER)
_IN_COLLECTIVE: Final = int(RowFlag.IN_COLLECTIVE)
_UNSEEN: Final = int(RowFlag.UNSEEN)
"""The rank's process has executed another program, whose progress zrun cannot see."""
_BUSY: Final = int(RowFlag.ACTIVE | RowFlag.IO_MOVING)
"""The rank uses files or the network, prints, or has started a child process."""
_DONE: Final = int(Phase.DONE)


@dataclass(frozen=True, slots=True)
class NodeRows:
    """One node's packed rows."""

    node: str
    rows: bytes
    report_age_s: float = 0.0
    is_unreachable: bool = False
    expected_rank_count: int = 0

    @property
    def count(self) -> int:
        return len(self.rows) // ROW.size


@dataclass(frozen=True, slots=True)
class Pace:
    """The steps that all ranks have reached and completed, and the step time of the slowest rank."""

    ranks: int = 0
    step: int = 0
    completed_step: int = 0
    step_s: float = 0.0


def rank_ranges(blocks: Sequence[NodeRows]) -> list[tuple[int, int]]:
    """Return (first rank, rank count) per node.

    A node that has not reported yet is taken to follow the previous one, with its expected count.
    """
    ranges = []
    first = 0
    for block in blocks:
        if block.count:
            reported_first = int.from_bytes(block.rows[:4], "little")  # a row begins with its rank
            if reported_first < LARGEST_WORLD:
                first = reported_first
        count = block.count or block.expected_rank_count
        ranges.append((first, count))
        first += count
    return ranges


def pace(blocks: Sequence[NodeRows]) -> Pace:
    rows = list(_PACE.iter_unpack(join_rows(blocks)))
    if not rows:
        return Pace()

    completed_steps = []
    # A row has the step that the rank is in, so the step before is complete. STEPPING is set once the rank has
    # completed any step in this attempt.
    for step, _, phase, flags in rows:
        if not flags & _STEPPING:
            completed_steps.append(0)
        elif flags & _FINISHED or phase == _DONE:
            completed_steps.append(step)
        else:
            completed_steps.append(step - 1)

    reached = min(step for step, _, _, _ in rows)
    slowest_s = max(_finite(step_s for _, step_s, _, _ in rows))
    return Pace(ranks=len(rows), step=reached, completed_step=max(0, min(completed_steps)), step_s=slowest_s)


def motion(blocks: Sequence[NodeRows], *, is_saving: bool = False) -> Motion | None:
    """Return how far the running ranks are, how long none has made progress, and whether all are idle.

    Return None if no rank runs, or if zrun cannot see the progress of one.
    """
    steps: list[int] = []
    step_times: list[float] = []
    times_since_progress: list[float] = []
    idle = True
    report_age_s = 0.0
    for block in blocks:
        for row in _MOTION.iter_unpack(join_rows([block])):
            step, collective_count, progress_age_s, step_s, collective_age_s, cpu, phase, flags = row
            if not flags & _ALIVE or phase == _DONE:
                continue
            if flags & _UNSEEN:
                return None

            report_age_s = max(report_age_s, block.report_age_s)
            steps.append(step)
            step_times.append(step_s)

            since_progress_s = progress_age_s
            # A collective also counts as progress, if collectives are recorded and the rank has had one.
            if flags & _RECORDER and collective_count and collective_age_s < progress_age_s:
                since_progress_s = collective_age_s
            times_since_progress.append(since_progress_s + block.report_age_s)  # the row's ages are as of its report

            is_computing = cpu >= _IDLE_CORES and not flags & _IN_COLLECTIVE  # NCCL spins while it waits
            if flags & _BUSY or is_computing:
                idle = False

    if not steps:
        return None
    return Motion(
        step=max(steps),
        step_s=max(_finite(step_times)),
        since_progress_s=min(_finite(times_since_progress)),
        idle=idle,
        report_age_s=report_age_s,
        is_saving=is_saving,
    )


def join_rows(blocks: Sequence[NodeRows]) -> bytes:
    """Return all whole rows."""
    return b"".join(block.rows[: block.count * ROW.size] for block in blocks)


def _finite(values: Iterable[float]) -> list[float]:
    """Replace NaN and infinity by 0, so that a damaged row cannot put them into the status."""
    return [value if math.isfinite(value) else 0.0 for value in values]


def select_rows(blocks: Sequence[NodeRows], first: int, count: int) -> list[tuple[NodeRows, RankRow]]:
    """Unpack only the rows of `count` ranks starting at `first`."""
    selection = []
    for block in blocks:
        for offset in range(0, block.count * ROW.size, ROW.size):
            rank = int.from_bytes(block.rows[offset : offset + 4], "little")
            if first <= rank < first + count:
                selection.append((block, RankRow.unpack(block.rows[offset : offset + ROW.size])))
    return sorted(selection, key=lambda pair: pair[1].rank)
