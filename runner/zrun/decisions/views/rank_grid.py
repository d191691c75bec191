"""Encodes all ranks compactly for the dashboard: one byte of state and one of wait share each.

The *wait share* is the fraction of its time that a rank spends in collectives.
Works directly on packed rows (core/ipc/rows.py). 10,000 ranks take 27 kB and about a millisecond.
"""

from base64 import b64encode
from collections.abc import Collection, Sequence
from enum import IntEnum
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import ROW, RowFlag
from zrun.decisions.views.ranks import LARGEST_WORLD, NodeRows, join_rows, rank_ranges
from zrun.decisions.views.schema import RankGrid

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
"""The layout of a *row*, one rank's heartbeat, for NumPy. It must match ROW in core/ipc/rows.py."""
assert TABLE.itemsize == ROW.size
MAX_UNHEALTHY: Final = 50
"""Unhealthy ranks that are also listed individually."""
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
_CELLS: Final = np.array(
    [_BY_PHASE.get(Phase(number), Cell.OWN) if number < len(Phase) else Cell.OWN for number in range(256)], "u1"
)
"""The state byte for each possible value of a row's phase byte."""


def ranks_view(
    blocks: Sequence[NodeRows], suspects: Collection[int], world: int, *, over: bool, blamed: list[int] | None = None
) -> RankGrid:
    """Encode at least `world` ranks. Each of the `blocks` has one node's rows, and `over` says that the job has ended.

    A wait byte of 0 means unknown. `seats` run-length encodes the nodes as [first rank, ranks per node, nodes]. Once
    `blamed` names the root cause, the other failed ranks are shown as absent, so that the cause stands out.
    """
    rows = _joined(blocks)
    # A row with an absurd rank is dropped, because the highest rank sets the size of the arrays.
    is_plausible = rows["rank"] < LARGEST_WORLD
    rows = rows[is_plausible]
    size = max(world, int(rows["rank"].max()) + 1 if len(rows) else 0)

    cells = np.zeros(size, "u1")
    waits = np.zeros(size, "u1")
    reported_cells = _cells(rows, over=over)
    # Repeat each node's flag for all of its rows. A rank that is known to have failed stays FAILED.
    silent = np.repeat([block.is_unreachable for block in blocks], [block.count for block in blocks])[is_plausible]
    reported_cells[silent.astype(bool) & (reported_cells < Cell.FAILED)] = Cell.SILENT
    cells[rows["rank"]] = reported_cells
    # The 16-bit wait share is scaled to the bytes 1 to 255.
    waits[rows["rank"]] = np.where(rows["share"] == 0, 0, 1 + rows["share"].astype("u4") * 254 // 65535)

    if blamed is not None:
        cells[(cells == Cell.FAILED) & ~np.isin(np.arange(size), blamed)] = Cell.ABSENT
    cells[[rank for rank in suspects if rank < size]] = Cell.SUSPECT

    unhealthy = np.flatnonzero(cells >= UNHEALTHY)
    # The worst states come first, and equal states stay in the order of their ranks.
    worst = unhealthy[np.argsort(-cells[unhealthy].astype(int), kind="stable")][:MAX_UNHEALTHY]
    return {
        "count": size,
        "states": _to_base64(cells),
        "waits": _to_base64(waits),
        "unwell_total": len(unhealthy),
        "unwell": [{"rank": int(rank), "cell": int(cells[rank])} for rank in worst],
        "seats": _run_length_encode(rank_ranges(blocks)),
    }


def _joined(blocks: Sequence[NodeRows]) -> NDArray[Any]:
    return np.frombuffer(join_rows(blocks), TABLE)


def _cells(rows: NDArray[Any], *, over: bool) -> _U8:
    """Return each row's state byte. If the job is `over`, no rank is alive, whatever its last row says."""
    flags = rows["flags"]
    cells: _U8 = _CELLS[rows["phase"]]
    # Each of these overrides those before it.
    cells[(flags & RowFlag.UNSEEN) > 0] = Cell.OWN
    cells[rows["state"] == b"T"] = Cell.STOPPED  # the state in /proc after SIGSTOP
    cells[((flags & RowFlag.ALIVE) == 0) | over] = Cell.ABSENT
    cells[(flags & RowFlag.FINISHED) > 0] = Cell.FINISHED
    cells[(flags & RowFlag.FAILED) > 0] = Cell.FAILED
    return cells


def _to_base64(values: _U8) -> str:
    return b64encode(values.tobytes()).decode()


def _run_length_encode(ranges: Sequence[tuple[int, int]]) -> list[list[int]]:
    """Merge neighbouring nodes of one size: [(0, 8), (8, 8), (16, 8), (24, 4)] -> [[0, 8, 3], [24, 4, 1]]."""
    runs: list[list[int]] = []
    for first, count in ranges:
        # A run is [first rank, ranks per node, nodes]. Extend the last run if this node has its size and follows it.
        if runs and runs[-1][1] == count and runs[-1][0] + count * runs[-1][2] == first:
            runs[-1][2] += 1
        else:
            runs.append([first, count, 1])
    return runs
