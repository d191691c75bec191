"""An error of the storage is no reason to delete a file, or to leave it out."""

import pytest
from tests.support.failing_lookups import fail_lookups

from zrun.core.errors import UnreadableError
from zrun.core.storage import reads
from zrun.formats.script_saves import kept_files
from zrun.restart.resume import rank_files
from zrun.restart.script_saves import held_files


@pytest.fixture
def held(tmp_path, monkeypatch):
    """A killed attempt has left the only checkpoint where the Shield was holding it."""
    monkeypatch.setattr(reads, "PAUSE_S", 0.0)
    monkeypatch.setenv("ZRUN_ATTEMPT", "2")
    place = tmp_path / "held/last.pt"
    place.parent.mkdir()
    place.write_text("weights")
    path = tmp_path / "out/last.pt"
    entry = {"event": held_files.HELD, "attempt": 1, "step": 5, "forced": True, "place": str(place), "path": str(path)}
    return place, path, [entry]


def test_a_held_checkpoint_is_put_back_after_one_error(held, monkeypatch):
    place, path, entries = held
    fail_lookups(monkeypatch, place, times=1)
    held_files.put_back_all(entries, print)
    assert path.read_text() == "weights"


def test_a_held_checkpoint_stays_while_it_cannot_be_seen(held, monkeypatch):
    place, _, entries = held
    fail_lookups(monkeypatch, place)
    with pytest.raises(UnreadableError):
        held_files.put_back_all(entries, print)
    assert place.read_text() == "weights"


def test_a_ranks_file_is_no_orphan_while_its_checkpoint_cannot_be_seen(tmp_path, monkeypatch):
    (checkpoint := tmp_path / "last.ckpt").touch()
    (file := rank_files._path(checkpoint, 0)).write_text("state")
    fail_lookups(monkeypatch, checkpoint)
    with pytest.raises(OSError, match="Input/output"):
        rank_files.remove_orphans(tmp_path)
    assert file.read_text() == "state"


def test_the_list_of_a_checkpoints_files_is_complete_or_fails(tmp_path, monkeypatch):
    (shards := tmp_path / "shards").mkdir()
    (shards / "rank-0.pt").touch()
    fail_lookups(monkeypatch, shards)
    with pytest.raises(OSError, match="Input/output"):
        kept_files.files_of(tmp_path)
