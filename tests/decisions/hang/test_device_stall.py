"""Verdicts for stalled accelerators: 32 ranks on 4 nodes, whose hosts all spin after enqueuing the same collectives."""

from dataclasses import replace

import pytest
from tests.support.decisions.hangs import F, gone, row

from zrun.core.ipc.device_status import DeviceStatus
from zrun.core.ipc.group_position import GroupPosition
from zrun.decisions.hang.detector import HangDetector
from zrun.decisions.root_cause.choice import find_root_cause
from zrun.spec.job import Watchdog

EVERYONE = list(range(32))


def reached(sequence, op="all_reduce", since=5, group=1):
    return GroupPosition.unpack(
        GroupPosition(
            group, sequence, op, 64, is_inside_collective=False, on_device=True, same_op_from_sequence=since
        ).pack()
    )


def judge(odd_standings, odd_row=None, usual=None, errors=None):
    """Rank 9 is the odd one."""
    rows = {
        rank: row(rank, 60.0, F.DEVICE_STALLED, cpu_cores_used=1.0, state="R", collectives_entered=900)
        for rank in EVERYONE
    }
    rows[9] = odd_row or rows[9]
    standings = dict.fromkeys(rows, usual or [reached(500)]) | {9: odd_standings}
    nodes = {rank: f"n{rank // 8}" for rank in rows}
    [found] = HangDetector(Watchdog(step_s=5.0), 1).check_ranks(rows, 100.0, {}, nodes, 0, None, standings, errors)
    return found, find_root_cause([], found)


def test_the_device_that_is_behind_is_named_with_the_oldest_unfinished_collective():
    found, verdict = judge([reached(490)])
    assert (found.kind, found.collective, found.batch, found.busy) == ("device-stuck", "all_reduce #491", None, False)
    assert (verdict.rank, verdict.node) == (9, "n1")


def test_devices_that_wait_in_another_pipeline_stage_neither_name_the_collective_nor_count_as_in_it():
    rows = {
        rank: row(rank, 60.0, F.DEVICE_STALLED, cpu_cores_used=1.0, state="R", collectives_entered=900)
        for rank in range(8)
    }
    standings = {rank: [reached(70, "all_gather", group=2)] for rank in range(5)}
    standings |= {5: [reached(40, "all_to_all")], 6: [reached(41, "all_to_all")], 7: [reached(41, "all_to_all")]}
    [found] = HangDetector(Watchdog(step_s=5.0), 1).check_ranks(rows, 100.0, {}, {}, 0, None, standings)
    assert found.roll_call.startswith("2 of 8 ranks in all_to_all #41; the device of rank 5 is stuck before it")


def judge_only_rank(positions):
    flags = F.DEVICE_STALLED | F.ACTIVE
    rows = {0: row(0, 60.0, flags, cpu_cores_used=1.0, state="R", collectives_entered=len(positions))}
    [found] = HangDetector(Watchdog(step_s=5.0), 1).check_ranks(rows, 100.0, {}, {}, 0, None, {0: positions})
    return found


def test_a_device_without_collectives_is_stuck_by_itself():
    found = judge_only_rank([])
    assert (found.kind, found.collective, found.stall.activity) == ("device-stuck", None, "stuck")
    assert found.roll_call.startswith("the device of rank 0 is stuck")


def test_the_only_rank_is_not_connecting_long_after_its_one_barrier():
    found = judge_only_rank([reached(1, "barrier", since=1)])
    assert (found.stall.activity, found.is_unconnected) == ("stuck", False)


def test_without_evidence_all_ranks_are_candidates():
    found, verdict = judge([reached(500)])
    assert (found.kind, found.busy, found.provable) == ("stalled-in-collective", False, False)
    assert (verdict.rank, verdict.node, list(verdict.alike)) == (None, None, EVERYONE)


@pytest.mark.parametrize("sequence", [500, 491])
def test_a_mismatch_is_proved_and_the_minority_named_even_if_the_others_queued_more(sequence):
    found, verdict = judge([reached(sequence, "broadcast", since=sequence)])
    assert (found.kind, found.provable, verdict.rank) == ("mismatched", True, 9)


def test_a_device_behind_at_an_earlier_kind_of_collective_is_no_mismatch():
    found, _ = judge([reached(4, "broadcast", since=4)])
    assert (found.kind, found.provable) == ("device-stuck", False)


@pytest.mark.parametrize(("cpu", "busy"), [(0.0, False), (1.0, True)])
def test_a_host_that_has_not_arrived_is_named_with_its_batch(cpu, busy):
    found, verdict = judge([reached(490)], row(9, 60.0, cpu_cores_used=cpu, collectives_entered=890))
    assert (found.kind, found.busy, verdict.rank) == ("not-arrived", busy, 9)
    assert found.batch


def test_devices_that_may_wait_for_a_send_from_a_working_rank_are_not_blamed():
    found, verdict = judge([reached(500)], row(9, 60.0, cpu_cores_used=1.0, collectives_entered=900))
    assert (found.kind, found.busy, verdict.rank) == ("inconclusive", True, None)


def test_an_idle_pipeline_stage_that_the_other_devices_wait_for_is_named_and_gets_the_patience_for_own_code():
    found, verdict = judge([reached(500)], row(9, 60.0, cpu_cores_used=0.0, collectives_entered=900))
    assert (found.kind, found.provable, found.own_code, verdict.rank) == ("behind", False, True, 9)


def test_a_host_collective_that_waits_for_a_stalled_device_does_not_shift_the_blame():
    on_host = GroupPosition(2, 7, "all_gather", 8, is_inside_collective=True, is_caller_blocked=True)
    usual = [reached(500), replace(on_host, sequence=6, is_inside_collective=False)]
    found, verdict = judge([reached(490), on_host], usual=usual)
    assert (found.kind, verdict.rank) == ("device-stuck", 9)


def test_a_logged_communicator_error_is_a_fault_that_does_not_blame_its_reporter():
    found, verdict = judge([reached(500)], errors={3: "NCCL error: network"})
    assert (found.kind, found.provable, verdict.rank) == ("communicator-error", True, None)
    assert "reported by rank 3: NCCL error: network" in verdict.headline


@pytest.mark.parametrize(("sequence", "kinds"), [(16, []), (17, ["early-exit"])])
def test_a_long_kernel_after_a_peer_has_finished_is_no_early_exit(sequence, kinds):
    detector = HangDetector(Watchdog(), 1)
    rows = {0: row(0, 20.0, F.DEVICE_STALLED, cpu_cores_used=1.0), 1: gone(1)}
    standings = {0: [reached(sequence)], 1: [GroupPosition(1, 16, "all_reduce", 64, is_inside_collective=False)]}
    assert [
        found.kind for now in (0.0, 9.0) for found in detector.check_ranks(rows, now, {}, {}, 0, None, standings)
    ] == kinds


@pytest.mark.parametrize(
    ("advanced_s", "pending_s", "stalled"), [(0.5, 0.3, False), (0.5, 1, True), (3000, 20, False), (3000, 61, True)]
)
def test_a_deep_queue_on_a_device_that_keeps_advancing_is_no_stall(advanced_s, pending_s, stalled):
    status = DeviceStatus(host_moved_at=100.0, moved_at=0.0, pending_since=100.0 + advanced_s, positions=[])
    assert status.is_stalled(status.pending_since + pending_s) is stalled
