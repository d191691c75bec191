"""A lone collective in a job with several process groups is reported like one in a job with a single group."""

from types import SimpleNamespace

import pytest
from tests.decisions.playbook import After, ended, heard, running, spec_of
from tests.support.decisions.hangs import F, Watch, row

from zrun.cli.output.verdict import format_verdict
from zrun.coordinator import watchdog
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.group_position import GroupPosition
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.stall import stall_view
from zrun.decisions.views.status import verdict_view
from zrun.spec.job import Restart


def deadlocked(*, is_blocking):
    """Rank 0 is in the first collective of group 1, and rank 1 in the 21st of group 2."""

    def inside(group, sequence, op):
        return GroupPosition(group, sequence, op, 64, True, is_caller_blocked=is_blocking)

    positions = {
        0: [GroupPosition(2, 20, "all_reduce", 64, False), inside(1, 1, "barrier")],
        1: [GroupPosition(1, 0, "none", 0, False), inside(2, 21, "all_reduce")],
    }
    rows = {rank: row(rank, 50.0, F.IN_COLLECTIVE) for rank in (0, 1)}
    [event] = Watch(ranks=2).judge.check_ranks(rows, 1100.0, {}, {}, 0, {}, positions)
    assert (event.kind, event.provable, event.stall.in_first_collective) == ("deadlock", is_blocking, True)

    play = running(spec_of(restart=Restart(max_restarts=0)))
    cluster = SimpleNamespace(emit=lambda _job, journaled: play.given(journaled))
    record = SimpleNamespace(id="toy", state=play.job, event_summary=SimpleNamespace(suspected=None))
    watchdog._journal_new_events(cluster, record, [event], watchdog._Heartbeats(["a"], rows, {}, []), positions)
    return play


def verdict_of(play):
    failures = [Failure(rank, "a", FailureKind.ENDED_BY_US, 1.0, where=f"train.py:{20 + rank}") for rank in (0, 1)]
    play.given(After(4000.0), ended("a", 1, *failures), heard("a", "idle", 1), After(10.0))
    return " ".join(" ".join(format_verdict(decode_status(verdict_view(play.job)), "/run")).split())


def test_a_proved_deadlock_shows_the_path_of_each_rank():
    play = deadlocked(is_blocking=True)
    verdict = verdict_of(play)
    assert play.job.incidents[0].headline.endswith("ranks 0-1 wait for each other across groups")
    assert "FAILED: the ranks took different paths" in verdict
    assert "rank 0 in barrier at train.py:20" in verdict
    assert "rank 1 in all_reduce at train.py:21" in verdict


@pytest.mark.parametrize("is_blocking", [True, False])
def test_no_deadlock_is_blamed_on_the_network(is_blocking):
    play = deadlocked(is_blocking=is_blocking)
    said = f"{stall_view(play.job, None, {}, play.now, 0.0)} {verdict_of(play)}"
    assert "rank 1 at train.py:21" in said or "rank 1 in all_reduce at train.py:21" in said
    assert "not connected" not in said
    assert "NCCL" not in said
