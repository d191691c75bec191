"""Collectives of another thread, from the ranks' heartbeat blocks to the detector's verdict."""

import pytest
from tests.support.decisions.hangs import F, gone, row

from zrun.core.ipc import heartbeat as layout
from zrun.core.ipc.device_status import DevicePosition
from zrun.core.ipc.group_position import GroupPosition, position_on_device, positions_in
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.decisions.hang.detector import HangDetector
from zrun.decisions.hang.stall_terms import Activity
from zrun.spec.job import Watchdog

TRAINING, SAVE = 1, 2
STALLED_S = 60.0


class Rank:
    """It has completed one collective in each group."""

    def __init__(self, folder, rank):
        path = layout.heartbeat_path(folder, rank)
        layout.create_heartbeat(path, rank, 1, 0.0)
        self.rank = rank
        self.writer = HeartbeatWriter(path)
        self.reader = HeartbeatReader(path)
        self.flags = []
        self.device_groups = []
        for group in (SAVE, TRAINING):
            self.enter(group, leaves=True)

    def enter(self, group, op="all_reduce", *, thread=False, leaves=False):
        sequence = self.writer.enter_collective(layout.OP_CODE[op], group, 4, blocking=True, in_background=thread)
        if leaves:
            self.writer.leave_collective(sequence)

    def row(self):
        state = self.reader.read()
        flags = [F.IN_COLLECTIVE] * state.in_collective + self.flags
        return row(self.rank, STALLED_S, *flags, collectives_entered=state.collectives_entered, coll_op=state.coll_op)

    def positions(self):
        records = self.reader.read_recent_collectives()
        positions = positions_in(records, (TRAINING, SAVE))
        for group in self.device_groups:
            sequence = positions[group].sequence
            positions[group] = position_on_device(DevicePosition(group, sequence, 1, 4, 1), records)
        return [GroupPosition.unpack(position.pack()) for position in positions.values()]


@pytest.fixture
def ranks(tmp_path):
    return Rank(tmp_path, 0), Rank(tmp_path, 1)


def judge(*ranks, rows=()):
    detector = HangDetector(Watchdog(step_s=2.0), attempt=1)
    detector.group_timeouts = {TRAINING: (3720.0, 600.0), SAVE: (3721.0, 1800.0)}
    by_rank = {one.rank: one for one in [*(rank.row() for rank in ranks), *rows]}
    for now in (1000.0, 1010.0):
        detector.check_ranks(by_rank, now, {}, {}, 0, {}, {rank.rank: rank.positions() for rank in ranks})
    return detector.active_suspicion


@pytest.mark.parametrize("on_gpus", [False, True])
@pytest.mark.parametrize("thread", [False, True])
def test_a_cycle_is_proved_only_among_the_trainings_collectives(ranks, thread, on_gpus):
    first, second = ranks
    first.enter(SAVE, "gather", thread=thread)
    second.enter(TRAINING, leaves=on_gpus)
    if on_gpus:
        first.device_groups = second.device_groups = [TRAINING]
        second.flags = [F.DEVICE_STALLED]
    found = judge(first, second)
    assert (found.provable, found.ranks) == ((False, [0]) if thread else (True, [0, 1]))
    if thread:
        assert (found.stall.activity, found.stall.bare_timeout_s) == (Activity.WAITING, 600.0)


def test_a_save_does_not_hide_the_work_of_its_rank(ranks):
    first, second = ranks
    first.enter(SAVE, "gather", thread=True)
    first.flags = [F.ACTIVE]
    second.enter(TRAINING)
    assert judge(first, second).stall.activity is Activity.BUSY


@pytest.mark.parametrize("leaves", [False, True])
def test_a_later_collective_of_a_thread_does_not_hide_the_trainings_wait(ranks, leaves):
    first, second = ranks
    first.enter(TRAINING, "barrier")
    for rank in ranks:
        rank.enter(SAVE, "gather", thread=True, leaves=leaves)
    found = judge(first, second)
    assert (found.ranks, found.collective, first.row().coll_op) == ([1], "barrier #2", "barrier")


def test_a_mismatch_of_the_training_is_still_proved_beside_a_save(ranks):
    first, second = ranks
    first.enter(TRAINING, "barrier")
    first.enter(SAVE, "gather", thread=True)
    second.enter(TRAINING)
    found = judge(first, second)
    assert (found.provable, found.kind) == (True, "mismatched")


def test_the_timeout_of_its_group_ends_a_wait_for_a_save_that_hangs(ranks):
    first, second = ranks
    first.enter(SAVE, "gather", thread=True)
    found = judge(first, second)
    assert (found.ranks, found.stall.activity) == ([1], Activity.WAITING)
    assert (found.stall.bare_timeout_s, found.stall.awaited_since) == (1800.0, 1000.0 - STALLED_S + 10)


def test_a_stuck_kernel_is_not_waited_for_any_longer_beside_a_save(ranks):
    first, second = ranks
    first.enter(SAVE, "gather", thread=True)
    second.enter(TRAINING, leaves=True)
    for rank in ranks:
        rank.device_groups = [TRAINING]
        rank.flags = [F.DEVICE_STALLED]
    assert judge(first, second).stall.activity is Activity.STUCK


def test_a_thread_that_listens_does_not_make_another_ranks_exit_early(ranks):
    first, _ = ranks
    first.enter(SAVE, "recv", thread=True)
    assert judge(first, rows=[gone(1)]).provable is False


def test_a_group_that_one_rank_serves_from_a_thread_enters_no_cycle(ranks):
    """Rank 0's thread will answer rank 1, although its training waits for rank 1."""
    first, second = ranks
    first.enter(SAVE, thread=True, leaves=True)
    first.enter(TRAINING)
    second.enter(SAVE, leaves=True)
    second.enter(SAVE)
    found = judge(first, second)
    assert (found.provable, found.stall.activity) == (False, Activity.WAITING)


def test_a_threads_collective_on_the_device_enters_no_cycle(ranks):
    first, second = ranks
    first.enter(SAVE, thread=True, leaves=True)
    second.enter(TRAINING, leaves=True)
    for rank in ranks:
        rank.device_groups = [TRAINING, SAVE]
        rank.flags = [F.DEVICE_STALLED]
    found = judge(first, second)
    assert (found.provable, found.stall.activity) == (False, Activity.WAITING)
