"""The job's directory on node-local storage."""

import pytest

from zrun.agent.host import local_storage
from zrun.agent.host.local_storage import LocalFolder


@pytest.fixture
def places(tmp_path, monkeypatch):
    first, second = tmp_path / "first", tmp_path / "second"
    for place in (first, second):
        place.mkdir()
    monkeypatch.setenv("TMPDIR", str(first))
    monkeypatch.setattr(local_storage, "_PLACES", (str(second),))
    monkeypatch.setattr(local_storage, "is_network", lambda _: False)
    return first, second


def test_a_network_or_full_or_foreign_place_is_passed_over(places, tmp_path, monkeypatch):
    first, second = places
    usual = LocalFolder("job", tmp_path)
    assert usual.path.parent == first
    usual.close(tmp_path)
    for name, fake in (("is_network", lambda at: at == first), ("free_bytes", lambda at: (at != first) << 40)):
        with monkeypatch.context() as patch:
            patch.setattr(local_storage, name, fake)
            other = LocalFolder("job", tmp_path)
        assert other.path.parent == second
        other.close(tmp_path)
    usual.path.symlink_to(tmp_path)
    other = LocalFolder("job", tmp_path)
    assert other.path.parent == second
    other.close(tmp_path)


def test_unconverted_output_moves_to_the_run_directory_or_waits_for_the_next_agent(places, tmp_path):
    node_dir = tmp_path / "node-a"
    local = LocalFolder("job", node_dir)
    (local.path / "attempt-1").mkdir()
    (local.path / "attempt-1" / "rank-0.out").write_text("last line")
    local.close(node_dir)
    again = LocalFolder("job", node_dir)
    assert (again.path / "attempt-1" / "rank-0.out").exists()
    (node_dir / "attempt-1").mkdir(parents=True)
    again.close(node_dir)
    assert (node_dir / "attempt-1" / "rank-0.out").read_text() == "last line"
    assert not again.path.exists()
