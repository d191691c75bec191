"""How often the run directory is checked for deletion."""

import pytest

from zrun.core.host import deleted_files


def checks_until(watch, path, start, end):
    count = 0
    for tick in range(2 * start, 2 * end):
        count += watch.is_due(tick / 2)
        assert not watch.is_deleted(path, tick / 2)
    return count


@pytest.mark.parametrize(("shared", "per_hour"), [(True, 12), (False, 7200)])
def test_shared_storage_is_rarely_checked_until_the_job_changes_its_state(tmp_path, monkeypatch, shared, per_hour):
    monkeypatch.setattr(deleted_files, "is_network", lambda _: shared)
    (token := tmp_path / "token").touch()
    watch = deleted_files.DeletionWatch(tmp_path)
    checks_until(watch, token, 0, 3600)
    assert checks_until(watch, token, 3600, 7200) == per_hour
    token.unlink()
    watch.hurry()
    assert [watch.is_deleted(token, now) for now in (7200.5, 7201.0)] == [False, True]
