"""Heartbeat rows for the views."""

from typing import Any

from zrun.core.batches.batch_id import BatchId
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag

F = RowFlag


def row(rank: int, step: int = 120, **more: Any) -> RankRow:
    known: dict[str, Any] = {
        "pid": 100 + rank,
        "phase": Phase.STEP,
        "batch": BatchId(0, step, 0xABC),
        "progress_age_s": 0.02,
        "phase_age_s": 9.0,
        "step_s": 0.051,
        "collectives_entered": 17,
        "coll_age_s": 0.01,
        "coll_op": "all_reduce",
        "cpu_cores_used": 0.9,
        "state": "R",
        "flags": F.ALIVE | F.STOPS_AT_STEP | F.RECORDER | F.STEPPING,
    }
    return RankRow(rank=rank, step=step, **(known | more))
