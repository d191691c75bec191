"""Stalls in sends and receives, whose counts differ between pipeline stages."""

import pytest
from tests.support.decisions.hangs import inside, row

from zrun.core.ipc.group_position import GroupPosition
from zrun.decisions.hang.culprits import diagnose_stall
from zrun.decisions.hang.diagnosis import ObservedRank
from zrun.decisions.hang.roll_call import summarize_stall
from zrun.decisions.hang.timeouts import Limit


def stage(rank, op, standings=()):
    count = 400 if rank == 1 else 200  # a middle stage has two neighbours
    heartbeat = (
        inside(rank, 5, coll_op=op, collectives_entered=count)
        if op
        else row(rank, 5, coll_op="recv", collectives_entered=count)
    )
    return ObservedRank(heartbeat, "a", 5, Limit("step", 2, ""), group_positions=standings, pipeline_stages=[rank])


@pytest.mark.parametrize("ops", [("send", None, "recv"), ("recv", None, "recv"), ("recv", "send", "recv")])
def test_stage_that_is_not_waiting_is_named(ops):
    diagnosis = diagnose_stall([stage(rank, op) for rank, op in enumerate(ops)])
    assert f"2 of 3 ranks in {ops[0]}; rank 1 missing (pipeline stage 1, " in summarize_stall(diagnosis, 3)


@pytest.mark.parametrize(("ops", "candidates"), [(("send", "send", "recv"), [0, 1]), (("recv",) * 3, [0, 1, 2])])
def test_indistinguishable_stages_are_candidates(ops, candidates):
    diagnosis = diagnose_stall([stage(rank, op) for rank, op in enumerate(ops)])
    assert diagnosis.ambiguous
    assert [s.rank for s in diagnosis.culprits] == candidates
    assert all(f"pipeline stage {rank}" in summarize_stall(diagnosis, 3) for rank in candidates)


def test_stage_blocked_in_recv_is_not_blamed_for_missing_its_all_reduce():
    seen = [
        stage(0, "recv", [GroupPosition(7, 3, "all_reduce", 4, False), GroupPosition(8, 0, "recv", 4, True)]),
        stage(1, None, [GroupPosition(8, 0, "recv", 4, False)]),
        stage(2, "all_reduce", [GroupPosition(7, 4, "all_reduce", 4, True)]),
    ]
    assert [s.rank for s in diagnose_stall(seen).culprits] == [1]
