"""The journal lease admits one coordinator at a time, even after a crash."""

import queue
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

from zrun.coordinator.journal import store
from zrun.coordinator.journal.lease_file import LeaseFile
from zrun.coordinator.journal.log import Journal

HOLD = """
import sys, time
from contextlib import closing
from pathlib import Path
from zrun.coordinator.journal.lease_file import LeaseFile
LeaseFile(Path(sys.argv[1]), lambda: None, lease_s=1.0)
print("held", flush=True)
time.sleep(600)
"""


def holder(path: Path) -> "subprocess.Popen[str]":
    process = subprocess.Popen([sys.executable, "-c", HOLD, str(path)], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    with process.stdout:
        assert process.stdout.readline() == "held\n"
    return process


def test_a_live_owner_keeps_the_lease_and_a_killed_one_loses_it_on_expiry(tmp_path: Path) -> None:
    path = tmp_path / "lease"
    process = holder(path)
    try:
        with pytest.raises(BlockingIOError, match=str(process.pid)):
            LeaseFile(path, lambda: None, lease_s=60.0)
    finally:
        process.kill()
        process.wait()
    taken = LeaseFile(path, lambda: None, lease_s=1.0)
    assert path.exists()
    taken.release()
    assert list(tmp_path.iterdir()) == []


def test_an_owner_that_stalled_too_long_learns_that_it_lost_the_lease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stall_ended = threading.Event()
    confirm = LeaseFile.confirm
    monkeypatch.setattr(LeaseFile, "confirm", lambda lease: stall_ended.wait(60) and confirm(lease))
    lost = threading.Event()
    first = LeaseFile(tmp_path / "lease", lost.set, lease_s=0.5)
    (tmp_path / "lease").write_text("elsewhere 1 0\n")
    stall_ended.set()
    assert lost.wait(60)
    first.release()
    assert (tmp_path / "lease").read_text() == "elsewhere 1 0\n", "it is the other's"


def test_a_journal_under_a_lease_file_has_no_wal_and_is_read_by_the_next_coordinator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "is_network", lambda _: True)
    path = tmp_path / "journal.db"
    for _ in range(2):
        opened = Journal(path)
        assert list(opened.replay()) == []
        assert not list(tmp_path.glob("*-wal"))
        assert path.with_name("journal.db.lease").exists()
        opened.close()
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("pragma journal_mode").fetchone() == ("delete",)


def test_a_renewal_opens_the_file_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    texts = queue.SimpleQueue()
    open_path = Path.open

    def note_open(path, *args, **kwargs):
        if path.name == "lease":
            with open_path(path) as file:
                texts.put(file.read())
        return open_path(path, *args, **kwargs)

    monkeypatch.setattr(Path, "open", note_open)
    lease = LeaseFile(tmp_path / "lease", lambda: None, lease_s=0.05)
    counts = [texts.get(timeout=60).split()[-1] for _ in range(3)]
    lease.release()
    assert counts == ["0", "1", "2"]
