"""What a large job can lose at any moment, with the real schedules of snapshots, mirrors and checkpoints together."""

from dataclasses import replace

import pytest
from benchmarks.schedules import Attempt, Copies, Workload

JOB = Workload(nodes=8, node_bytes=378e9 / 8, step_s=10, copy_s=0.35, write_s=76)


def train(workload, seconds, copies=None):
    attempt = Attempt(workload, copies or Copies())
    attempt.train(seconds)
    return attempt


def check_losses(attempt):
    assert attempt.first_snapshot_at <= 120
    assert attempt.worst_s["crash"] <= 3 * 60
    assert attempt.worst_s["node"] <= 5 * 60
    assert attempt.worst_s["all"] <= 15 * 60


@pytest.mark.parametrize("copy_s", [0.2, 0.35])
def test_a_job_of_any_length_loses_minutes(copy_s):
    for steps in [*range(6, 80), 1000]:
        check_losses(train(replace(JOB, copy_s=copy_s, last_step=steps), steps * JOB.step_s))


def test_a_timed_checkpoint_never_displaces_the_only_mirrored_snapshot():
    for write_s in range(60, 80):
        check_losses(train(replace(JOB, write_s=write_s), 3 * 3600))


def test_the_limits_hold_after_a_crash_at_any_moment():
    for crash_s in range(5, 2000, 7):
        first = train(JOB, crash_s)
        first.lose_ranks()
        check_losses(train(JOB, 1500, first.copies))


def test_later_snapshots_of_a_large_node_keep_their_share_of_the_time():
    workload = Workload(nodes=1, node_bytes=112e9, step_s=10, copy_s=0.75, write_s=22)
    first_s = train(workload, 120).paused_s["snapshots"]
    assert first_s > 0
    attempt = train(workload, 3 * 3600)
    assert attempt.paused_s["snapshots"] - first_s == pytest.approx(0.005 * attempt.now, abs=0.5 + workload.copy_s)
