"""A journal whose directory was deleted is written again, with all its events."""

import queue
import shutil

import pytest

from zrun.coordinator.journal import store
from zrun.coordinator.journal.log import Journal, Listener
from zrun.decisions.events import Waits


@pytest.mark.parametrize("networked", [False, True])
def test_no_event_is_lost(tmp_path, monkeypatch, networked):
    monkeypatch.setattr(store, "is_network", lambda _: networked)
    (folder := tmp_path / "run").mkdir()
    journal, committed = Journal(folder / "journal.db"), queue.SimpleQueue()
    list(journal.replay())
    journal.start(Listener(committed.put, lambda _: None))
    try:
        journal.append("job", 1.0, Waits("before"))
        assert committed.get(timeout=60) == 1
        shutil.rmtree(folder)
        journal.append("job", 2.0, Waits("meanwhile"))
        folder.mkdir()
        journal.restore_file()
        journal.append("job", 3.0, Waits("after"))
        while committed.get(timeout=60) < 3:
            pass
    finally:
        journal.close()
    again = Journal(folder / "journal.db")
    assert [entry.event.why for entry in again.replay()] == ["before", "meanwhile", "after"]
    again.close()
