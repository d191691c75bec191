"""Which snapshots a restore tries."""

import pytest

from zrun.state.snapshot.choice import RankReport, choose
from zrun.state.snapshot.contents import SnapshotKey


@pytest.mark.parametrize("is_local", [True, False], ids=["local", "scattered"])
@pytest.mark.parametrize(
    ("resumed_step", "tried"),
    [(90, [(2, 110)]), (100, [(2, 110), (1, 100)])],
)
def test_a_snapshot_beyond_the_step_from_which_a_later_attempt_resumed_is_not_tried(is_local, resumed_step, tried):
    keys = [SnapshotKey(1, 100), SnapshotKey(1, 120), SnapshotKey(2, 110)]
    disk = {"newest": 90, "claims": [(1, 0), (2, resumed_step)], "written": None}
    report = RankReport(complete=keys if is_local else [], incomplete=[], disk=disk, scattered=keys)
    assert [tuple(choice.key) for choice in choose([report], disk)] == tried
