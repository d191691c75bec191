"""Which tracker run a restarted rank continues."""

import pytest

from zrun.restart.trackers.run_ids import RunIds, run_key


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
    first = RunIds("wandb", 0)
    for key, run in [("main", "a"), ("fold", "b"), ("fold", "c")]:
        assert first.previous(key) is None
        first.record(key, run, None)
    second = RunIds("wandb", 0)
    assert (second.previous("main"), second.previous("fold")) == ("a", None)
    second.record("main", "replacement", "a")
    assert second.previous("main") is None
    assert [RunIds("wandb", rank).previous("main") for rank in (0, 1)] == ["replacement", None]
