"""Collectives with all other nodes renew a node's lease, and nothing else that its ranks do."""

import math
from types import SimpleNamespace

import pytest

from zrun.agent.decisions.joint_progress import JointProgress
from zrun.agent.decisions.partition import Connectivity, PartitionDetector, report_interval_s


def rank(entered, done, group=1, op="all_reduce"):
    fields = {"collectives_entered": entered, "collectives_finished": done, "coll_group": group, "coll_op": op}
    return [
        SimpleNamespace(rank=0, whole_groups={1}, heartbeat=SimpleNamespace(coll_entered_at=10.0 * entered, **fields))
    ]


def test_a_collective_counts_once_it_is_left_and_from_when_it_was_entered():
    joint = JointProgress()
    for _ in range(2):
        joint.observe(rank(1, 0))
    assert joint.at == -math.inf
    joint.observe(rank(2, 1, group=7))
    assert joint.at == 10.0


@pytest.mark.parametrize("other", [{"group": 7}, {"op": "send"}])
def test_communication_with_only_some_ranks_does_not_count(other):
    joint = JointProgress()
    for number in range(1, 5):
        joint.observe(rank(number, number, **other))
    assert joint.at == -math.inf


def test_joint_progress_renews_a_shared_lease_but_not_a_strict_one():
    reach = PartitionDetector(0.0)
    for tick in range(401):
        reach.tick(tick / 2)
    assert reach.assess("toy", ["b"], 60.0, joint_at=150.0).connectivity is Connectivity.TRAINING
    assert reach.lease_began("toy", ["b"], 60.0, joint_at=150.0) == 150.0
    assert reach.assess("toy", ["b"], 60.0, joint_at=148.0).connectivity is Connectivity.CUT_OFF
    assert reach.assess("toy", [], 60.0, joint_at=200.0).connectivity is Connectivity.CUT_OFF
    assert reach.lease_began("toy", [], 60.0, joint_at=200.0) == 0.0


def test_reports_slow_down_while_acknowledgements_are_late():
    assert [report_interval_s(quiet_s, 60.0) for quiet_s in (0.0, 7.0, 13.0)] == [1.0, 1.0, 6.0]
    assert report_interval_s(2.0, 3.0) == report_interval_s(0.0, 3.0)
