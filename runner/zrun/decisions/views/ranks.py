"""Encodes all ranks compactly for the dashboard: one byte of state and one of wait share each.

Works directly on packed rows (core/ipc/rows.py). 10,000 ranks take 27 kB and about a millisecond.
"""

from base64 import b64encode
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import ROW, RankRow, RowFlag
from zrun.decisions.views.schema import RankGrid
from zrun.decisions.views.standstill import Motion

TABLE: Final = np.dtype(
    [
        ("rank", "<u4"),
        ("pid", "<u4"),
        ("step", "<u8"),
        ("seq", "<u8"),
        ("age", "<f4"),
        ("phase_age", "<f4"),
        ("step_s", "<f4"),
        ("coll_age", "<f4"),
        ("cpu", "<f4"),
        ("epoch", "<u4"),
        ("ordinal", "<u4"),
        ("digest", "<u4"),
        ("phase", "u1"),
        ("state", "S1"),
        ("flags", "<u2"),
        ("op", "u1"),
        ("share", "<u2"),
        ("meeting", "u1"),
    ]
)
"""core/ipc/rows.py's ROW."""
assert TABLE.itemsize == ROW.size
MAX_UNHEALTHY: Final = 50
"""Unhealthy ranks that are also listed individually."""
_LARGEST_WORLD: Final = 1 << 20
_IDLE_CORES: Final = 0.1
_U8 = NDArray[np.uint8]


class Cell(IntEnum):
    """A rank's state byte. The dashboard draws each value with its own shape and colour."""

    ABSENT = 0
    STARTING = 1
    STEP = 2
    EVAL = 3
    SAVE = 4
    OWN = 5
    """In a custom phase, or not watched."""
    FINISHED = 6
    STOPPED = 7
    """Stopped by a signal from outside."""
    SILENT = 8
    """The rank's node is unreachable."""
    SUSPECT = 9
    """Suspected of hanging."""
    FAILED = 10


UNHEALTHY: Final = Cell.STOPPED
"""The lowest unhealthy state. Higher values are worse."""
_BY_PHASE: Final = {
    Phase.BOOT: Cell.STARTING,
    Phase.SETUP: Cell.STARTING,
    Phase.FIRST_STEP: Cell.STARTING,
    Phase.STEP: Cell.STEP,
    Phase.EVAL: Cell.EVAL,
    Phase.SAVE: Cell.SAVE,
    Phase.EXIT: Cell.FINISHED,
    Phase.OWN: Cell.OWN,
    Phase.DONE: Cell.FINISHED,
}
_CELLS: Final = np.array([_BY_PHASE.get(Phase(n), Cell.OWN) if n < len(Phase) else Cell.OWN for n in range(256)], "u1")


@dataclass(frozen=True, slots=True)
class NodeRows:
    """One node's packed rows. `silent` means unreachable; `planned` is the expected rank count."""

    node: str
    rows: bytes
    heard_s: float = 0.0
    silent: bool = False
    planned: int = 0

    @property
    def count(self) -> int:
        return len(self.rows) // ROW.size


@dataclass(frozen=True, slots=True)
class Pace:
    """The steps that all ranks have reached and completed, and the step time of the slowest rank."""

    ranks: int = 0

    step: int = 0
    completed: int = 0
    step_s: float = 0.0


def ranks_view(
    blocks: Sequence[NodeRows], suspects: Collection[int], world: int, *, over: bool, blamed: list[int] | None = None
) -> RankGrid:
    """Encode at least `world` ranks.

    A wait byte of 0 means unknown. `seats` run-length encodes the nodes as [first rank, ranks per node, nodes]. Once
    `blamed` names the root cause, other failed ranks are shown as absent.
    """
    rows = _joined(blocks)
    known = rows["rank"] < _LARGEST_WORLD
    rows = rows[known]
    size = max(world, int(rows["rank"].max()) + 1 if len(rows) else 0)
    cells, waits = np.zeros(size, "u1"), np.zeros(size, "u1")
    here = _cells(rows, over=over)
    silent = np.repeat([block.silent for block in blocks], [block.count for block in blocks])[known]
    here[silent.astype(bool) & (here < Cell.FAILED)] = Cell.SILENT
    cells[rows["rank"]] = here
    waits[rows["rank"]] = np.where(rows["share"] == 0, 0, 1 + rows["share"].astype("u4") * 254 // 65535)
    if blamed is not None:
        cells[(cells == Cell.FAILED) & ~np.isin(np.arange(size), blamed)] = Cell.ABSENT
    cells[[rank for rank in suspects if rank < size]] = Cell.SUSPECT
    unhealthy = np.flatnonzero(cells >= UNHEALTHY)
    worst = unhealthy[np.argsort(-cells[unhealthy].astype(int), kind="stable")][:MAX_UNHEALTHY]
    return {
        "count": size,
        "states": _text(cells),
        "waits": _text(waits),
        "unwell_total": len(unhealthy),
        "unwell": [{"rank": int(rank), "cell": int(cells[rank])} for rank in worst],
        "seats": _runs(rank_ranges(blocks)),
    }


def rank_ranges(blocks: Sequence[NodeRows]) -> list[tuple[int, int]]:
    """Return (first rank, rank count) per node, using the planned count until the node reports."""
    found, first = [], 0
    for block in blocks:
        reported = int.from_bytes(block.rows[:4], "little") if block.count else _LARGEST_WORLD
        first = reported if reported < _LARGEST_WORLD else first
        found.append((first, block.count or block.planned))
        first += found[-1][1]
    return found


def pace(blocks: Sequence[NodeRows]) -> Pace:
    rows = _joined(blocks)
    if not len(rows):
        return Pace()
    flags, step = rows["flags"], rows["step"].astype("i8")
    done = np.where(((flags & RowFlag.FINISHED) > 0) | (rows["phase"] == Phase.DONE), step, step - 1)
    completed = int(done.min()) if ((flags & RowFlag.STEPPING) > 0).all() else 0
    slowest = float(np.nan_to_num(rows["step_s"], posinf=0.0, neginf=0.0).max())
    return Pace(len(rows), int(step.min()), max(0, completed), slowest)


def motion(blocks: Sequence[NodeRows]) -> Motion | None:
    """Summarize the ranks that run. Return None if there are none, or if one leaves its work to other processes."""
    rows = _joined(blocks)
    heard_s = np.repeat([block.heard_s for block in blocks], [block.count for block in blocks])
    running = ((rows["flags"] & RowFlag.ALIVE) > 0) & (rows["phase"] != Phase.DONE)
    rows = rows[running]
    flags = rows["flags"]
    if not len(rows) or (flags & RowFlag.UNSEEN).any():
        return None
    has_collectives = ((flags & RowFlag.RECORDER) > 0) & (rows["seq"] > 0)
    quiet_s = np.where(has_collectives, np.minimum(rows["age"], rows["coll_age"]), rows["age"]) + heard_s[running]
    computes = (rows["cpu"] >= _IDLE_CORES) & ((flags & RowFlag.IN_COLLECTIVE) == 0)  # NCCL spins while it waits
    steps = rows["step"][rows["step"] > 0]
    return Motion(
        step=int(steps.min()) if len(steps) else 0,
        step_s=float(np.nan_to_num(rows["step_s"], posinf=0.0, neginf=0.0).max()),
        quiet_s=float(np.nan_to_num(quiet_s, posinf=0.0, neginf=0.0).min()),
        idle=not computes.any() and not (flags & (RowFlag.ACTIVE | RowFlag.IO_MOVING)).any(),
    )


def select_rows(blocks: Sequence[NodeRows], first: int, count: int) -> list[tuple[NodeRows, RankRow]]:
    """Unpack only the rows of `count` ranks starting at `first`."""
    found = []
    for block in blocks:
        for at in range(0, block.count * ROW.size, ROW.size):
            rank = int.from_bytes(block.rows[at : at + 4], "little")
            if first <= rank < first + count:
                found.append((block, RankRow.unpack(block.rows[at : at + ROW.size])))
    return sorted(found, key=lambda pair: pair[1].rank)


def _joined(blocks: Sequence[NodeRows]) -> NDArray[Any]:
    return np.frombuffer(b"".join(block.rows[: block.count * ROW.size] for block in blocks), TABLE)


def _cells(rows: NDArray[Any], *, over: bool) -> _U8:
    flags = rows["flags"]
    cells: _U8 = _CELLS[rows["phase"]]
    cells[(flags & RowFlag.UNSEEN) > 0] = Cell.OWN
    cells[rows["state"] == b"T"] = Cell.STOPPED
    cells[((flags & RowFlag.ALIVE) == 0) | over] = Cell.ABSENT
    cells[(flags & RowFlag.FINISHED) > 0] = Cell.FINISHED
    cells[(flags & RowFlag.FAILED) > 0] = Cell.FAILED
    return cells


def _text(values: _U8) -> str:
    return b64encode(values.tobytes()).decode()


def _runs(ranges: Sequence[tuple[int, int]]) -> list[list[int]]:
    """[(0, 8), (8, 8), (16, 8), (24, 4)] -> [[0, 8, 3], [24, 4, 1]]"""
    runs: list[list[int]] = []
    for first, count in ranges:
        if runs and runs[-1][1] == count and runs[-1][0] + count * runs[-1][2] == first:
            runs[-1][2] += 1
        else:
            runs.append([first, count, 1])
    return runs
