"""From what the ranks record to the suspicion, for ranks with several collectives in flight."""

import pytest
from tests.support.decisions.hangs import Watch, row

from zrun.core.batches.batch_id import BatchId
from zrun.core.ipc import heartbeat
from zrun.core.ipc.device_status import DevicePosition
from zrun.core.ipc.group_position import GroupPosition, position_on_device, positions_in
from zrun.core.ipc.heartbeat import OP_CODE, RING_SLOTS, Phase
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.rows import RowFlag

WORLD, SIDE = 1, 2
BUCKETS = pytest.mark.parametrize("buckets", [1, 2, RING_SLOTS, 5 * RING_SLOTS])


class Rank:
    """A real heartbeat block, filled as a recorder does."""

    def __init__(self, folder, rank):
        path = heartbeat.heartbeat_path(folder, rank)
        heartbeat.create_heartbeat(path, rank, 1, 0.0)
        self.rank = rank
        self.phase = Phase.STEP
        self.writer = HeartbeatWriter(path)
        self.reader = HeartbeatReader(path)
        self.oldest = {}
        self.finish("all_reduce", group=SIDE)
        self.finish("all_reduce", times=100)

    def finish(self, op, *, group=WORLD, size=8, times=1):
        for _ in range(times):
            self.writer.leave_collective(self.writer.enter_collective(OP_CODE[op], group, size))

    def start(self, op, *, group=WORLD, size=8, times=1, blocking=False):
        for _ in range(times):
            self.oldest.setdefault(group, self.writer.enter_collective(OP_CODE[op], group, size, blocking=blocking))

    def standings(self):
        self.writer.show_oldest(self.oldest.values())
        positions = positions_in(self.reader.read_recent_collectives(), [WORLD, SIDE]).values()
        return [GroupPosition.unpack(position.pack()) for position in positions]

    def row(self, quiet_s):
        state = self.reader.read()
        flags = [RowFlag.IN_COLLECTIVE] if state.in_collective else []
        batch = BatchId(0, 41, self.rank)
        more = {
            "collectives_entered": state.collectives_entered,
            "coll_op": state.coll_op,
            "phase": self.phase,
            "batch": batch,
        }
        return row(self.rank, quiet_s, *flags, **more)


@pytest.fixture
def ranks(tmp_path):
    return [Rank(tmp_path, rank) for rank in range(3)]


def suspicion(ranks, quiet_s=3.0):
    watch = Watch(ranks=len(ranks))
    rows = {rank.rank: rank.row(quiet_s) for rank in ranks}
    standings = {rank.rank: rank.standings() for rank in ranks}
    found = watch.judge.check_ranks(rows, watch.now + quiet_s, {}, {}, 0, {}, standings)
    return found[0] if found else None


@BUCKETS
def test_uneven_data_is_proved_although_the_rank_that_ran_out_is_evaluating(ranks, buckets):
    ranks[0].start("all_reduce", times=buckets)
    ranks[1].start("all_reduce", times=buckets)
    ranks[2].start("barrier", blocking=True)
    ranks[2].phase = Phase.EVAL
    found = suspicion(ranks)
    assert (found.kind, found.provable, found.sides, found.batch) == ("mismatched", True, [0, 2], None)
    assert "ranks 0-1 all_reduce; rank 2 barrier" in found.roll_call
    assert not any("different collectives" in reason for reason in found.because)
    assert f"0: phase step, step 41, batch {BatchId(0, 41, 0)}; 2: phase eval" in found.roll_call
    assert str(BatchId(0, 41, 2)) in found.roll_call


@BUCKETS
def test_a_metric_that_meets_the_first_bucket_is_proved_by_its_size(ranks, buckets):
    ranks[0].start("all_reduce", size=1 << 20, times=buckets)
    ranks[1].start("all_reduce", size=4)
    assert "different sizes in all_reduce #101" in suspicion(ranks[:2]).roll_call


def test_a_mismatch_is_proved_while_all_ranks_are_in_a_phase_with_a_long_limit(ranks):
    ranks[0].start("broadcast", times=2)
    ranks[1].start("barrier")
    ranks[0].phase = ranks[1].phase = Phase.EVAL
    assert suspicion(ranks[:2], quiet_s=9.0) is None
    assert suspicion(ranks[:2], quiet_s=11.0).provable


def test_a_mismatch_is_proved_although_collectives_of_another_group_have_followed_the_bucket(ranks):
    ranks[0].start("all_reduce", times=2)
    ranks[0].finish("all_reduce", group=SIDE, times=2 * RING_SLOTS)
    ranks[1].finish("all_reduce", group=SIDE, times=2 * RING_SLOTS)
    ranks[1].start("barrier", blocking=True)
    assert suspicion(ranks[:2]).provable


def test_the_proof_waits_for_a_rank_that_has_yet_to_arrive(ranks):
    ranks[0].start("all_reduce", times=2)
    ranks[1].start("barrier", blocking=True)
    found = suspicion(ranks)
    assert (found.kind, found.ranks, found.provable) == ("not-arrived", [2], False)


@BUCKETS
def test_buckets_that_wait_for_a_slow_rank_prove_nothing(ranks, buckets):
    for size in range(buckets):
        ranks[0].start("all_reduce", size=size)
    found = suspicion(ranks[:2])
    assert (found.kind, found.ranks, found.provable) == ("not-arrived", [1], False)
    assert found.collective == "all_reduce #101"


@BUCKETS
def test_a_joined_rank_that_shadows_one_bucket_at_a_time_proves_nothing(ranks, buckets):
    for size in range(buckets):
        ranks[0].start("all_reduce", size=size)
    ranks[0].start("broadcast")
    ranks[1].start("all_reduce", size=0, blocking=True)
    assert not suspicion(ranks[:2]).provable
    ranks[0].phase = ranks[1].phase = Phase.EVAL
    assert suspicion(ranks[:2], quiet_s=40.0) is None
    assert not suspicion(ranks[:2], quiet_s=60.0).provable


def test_a_rank_with_a_collective_pending_for_long_is_free_to_pause(ranks):
    ranks[0].start("barrier", group=SIDE)
    for rank in ranks:
        rank.finish("all_reduce", times=2 * RING_SLOTS)
    found = suspicion(ranks[:2])
    assert (found.kind, found.provable, found.own_code) == ("inconclusive", False, True)
    ranks[1].start("all_reduce", blocking=True)
    found = suspicion(ranks[:2])
    assert (found.kind, found.ranks, found.provable, found.own_code) == ("not-arrived", [0], False, True)


def test_different_collectives_that_nobody_waits_for_prove_nothing(ranks):
    ranks[0].start("barrier", group=SIDE)
    ranks[1].start("broadcast", group=SIDE)
    for rank in ranks:
        rank.finish("all_reduce")
    assert not suspicion(ranks[:2]).provable


def test_sends_and_receives_beside_a_collective_prove_nothing(ranks):
    ranks[0].start("send", times=3)
    ranks[0].start("all_reduce")
    ranks[1].start("recv", size=16)
    assert not suspicion(ranks[:2]).provable


def test_only_the_collectives_before_the_oldest_unfinished_one_count_as_done(ranks):
    ranks[0].start("barrier", group=SIDE)
    ranks[0].finish("all_reduce", times=3)
    state = ranks[0].reader.read()
    assert (state.collectives_entered, state.collectives_finished, state.in_collective) == (105, 101, False)


@pytest.mark.parametrize(("size", "kind"), [(4, "mismatched"), (1000, "device-stuck")])
def test_a_device_that_is_behind_is_not_blamed_if_its_collective_differs_from_the_first_bucket(ranks, size, kind):
    for bucket in (1000, 2000, 3000):
        ranks[0].finish("all_reduce", size=bucket)
    ranks[1].finish("all_reduce", size=size)
    standings = {}
    for rank in ranks[:2]:
        records = rank.reader.read_recent_collectives()
        reached = DevicePosition(WORLD, records[-1].group_sequence, OP_CODE["all_reduce"], records[-1].bytes, 1)
        standings[rank.rank] = [GroupPosition.unpack(position_on_device(reached, records).pack())]
    watch = Watch(ranks=2)
    rows = {rank: row(rank, 3.0, RowFlag.DEVICE_STALLED) for rank in standings}
    [found] = watch.judge.check_ranks(rows, watch.now + 3.0, {}, {}, 0, {}, standings)
    assert (found.kind, found.provable) == (kind, kind == "mismatched")
