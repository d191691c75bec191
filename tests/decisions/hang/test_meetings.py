"""zrun's own exchanges show who is missing, and are never named or blamed."""

from tests.support.decisions.hangs import F, Watch, inside, row

from zrun.core.ipc.rows import RankRow


def met(rank, age=2.5):
    return RankRow.unpack(row(rank, age, is_in_meeting=True).pack())


def test_a_rank_that_does_not_come_to_a_meeting_is_the_suspect():
    found = Watch().named([met(0), met(1), row(2, 2.5), met(3)])
    assert (found.ranks, found.kind, found.collective) == ([2], "not-arrived", None)
    assert found.roll_call.startswith("3 of 4 ranks waiting; rank 2 missing (phase step")


def test_the_rank_with_an_extra_collective_is_named_and_not_the_one_in_the_meeting():
    found = Watch(ranks=2).named([met(0), inside(1, 2.5)])
    assert (found.ranks, found.kind, found.provable) == ([1], "mismatched", False)
    assert "different collectives: rank 1 all_reduce #17; rank 0 went on without it" in found.roll_call


def test_the_one_rank_that_skipped_a_collective_is_named():
    assert Watch().named([inside(0, 2.5), met(1), inside(2, 2.5), inside(3, 2.5)]).ranks == [1]


def test_a_stuck_device_is_named():
    found = Watch(ranks=2).named([met(0), row(1, 2.5, F.DEVICE_STALLED)])
    assert (found.ranks, found.kind) == ([1], "device-stuck")
    assert found.roll_call.startswith("the device of rank 1 is stuck (")


def test_a_wait_in_a_meeting_has_the_collective_timeout():
    found = Watch(ranks=2).named([met(0, 4000.0), row(1, 0.1, cpu_cores_used=1.0)])
    assert (found.ranks, found.timed_out) == ([1], True)
