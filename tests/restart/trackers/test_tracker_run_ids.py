"""Which tracker run a restarted rank continues."""

import pytest

from zrun.core.ipc.settings import RankSettings
from zrun.restart.trackers.run_ids import RunIds, run_key
from zrun.watch.rank.context import RankContext


@pytest.mark.parametrize(
    ("first", "second", "same"),
    [
        ("gpt-20260131-235959", "gpt-20260201-000102", True),
        ("2026-01-31 23:59:59.123456", "2026-02-01 00:01:02.654321", True),
        ("run1769900000.25", "run1769900100.5", True),
        ("fold1-Jan31_23-59-59", "fold2-Jan31_23-59-59", False),
        ("lr0.000100", "lr0.000300", False),
        ("seed20260131", "seed20260201", False),
    ],
)
def test_names_match_if_only_their_timestamps_differ(first, second, same):
    assert (run_key(first) == run_key(second)) is same


def test_only_an_unambiguous_run_of_the_same_rank_is_continued_once(tmp_path, monkeypatch):
    monkeypatch.setenv("ZRUN_RUN_DIR", str(tmp_path))
    first = RunIds("wandb", RankContext(0, 2, 1, RankSettings()))
    for key, run in [("main", "a"), ("fold", "b"), ("fold", "c")]:
        assert first.previous(key) is None
        first.record(key, run, None)
    second = RunIds("wandb", RankContext(0, 2, 2, RankSettings()))
    assert (second.previous("main"), second.previous("fold")) == ("a", None)
    second.record("main", "replacement", "a")
    assert second.previous("main") is None
    ranks = [RankContext(number, 2, 3, RankSettings()) for number in (0, 1)]
    assert [RunIds("wandb", rank).previous("main") for rank in ranks] == ["replacement", None]
