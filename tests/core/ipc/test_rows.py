"""Aggregates of packed rows match those of unpacked rows."""

import dataclasses

import pytest

from zrun.core.ipc.heartbeat import OPS, Phase
from zrun.core.ipc.rows import ROW, RankRow, RowFlag, count_completed, pack_rows

ROW_OF_ONE = RankRow(
    rank=0,
    pid=1,
    step=7,
    phase=Phase.STEP,
    batch=None,
    progress_age_s=0.0,
    phase_age_s=0.0,
    step_s=0.1,
    collectives_entered=0,
    coll_age_s=0.0,
    coll_op=OPS[0],
    cpu_cores_used=1.0,
    state="R",
    flags=RowFlag.ALIVE | RowFlag.STEPPING,
)


@pytest.mark.parametrize(
    ("changed", "done"),
    [
        ({}, 6),
        ({"phase": Phase.DONE}, 7),
        ({"flags": RowFlag.STEPPING | RowFlag.FINISHED}, 7),
        ({"flags": RowFlag.ALIVE}, 0),
        ({"step": 0}, 0),
        ({"step": 3}, 2),
    ],
)
def test_a_step_is_done_when_the_last_rank_has_completed_it(changed: dict[str, object], done: int) -> None:
    ahead = dataclasses.replace(ROW_OF_ONE, step=9)
    assert count_completed(pack_rows([ahead, dataclasses.replace(ROW_OF_ONE, **changed), ahead])) == (3, done)  # type: ignore[arg-type]


def test_an_invalid_row_yields_no_rank() -> None:
    good = pack_rows([ROW_OF_ONE])
    values = list(ROW.unpack(good))
    values[12] = 200  # no such phase
    assert count_completed(b"") == count_completed(good[:-1]) == count_completed(good + ROW.pack(*values)) == (0, 0)
