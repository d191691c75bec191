"""The features that follow a script's files open files themselves, and must not wait for each other then."""

import threading
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from tests.restart.edited_jobs import job
from tests.support.restart.opened_files import list_opened_files
from tests.worker.hooked import install

from zrun.core.host.storage_thread import StorageThread
from zrun.formats.inputs import record
from zrun.restart.inputs import recorder
from zrun.restart.set_up_files.stale_reads import StaleReads

__all__ = ["install", "job"]
pytestmark = pytest.mark.timeout(60)


def import_from_bytecode(name):
    """Python opens the source only if it has no bytecode for it."""
    exec(compile("RATE = 1", str(Path(name).absolute()), "exec"), {})


def list_inputs(job):
    return {Path(entry["file"]).name for entry in record.read_all(job.root / "run") if entry["event"] == record.READ}


def test_an_import_does_not_wait_for_a_write_that_it_blocks(job, monkeypatch):
    job.start()
    left_waiting = []
    post = StorageThread.post

    def note_unfinished(storage, work):
        if not (future := post(storage, work)).done():
            left_waiting.append(future)
        return future

    monkeypatch.setattr(StorageThread, "post", note_unfinished)
    import_from_bytecode("model.py")
    assert left_waiting == []
    assert "model.py" in list_inputs(job)


def test_an_import_and_a_read_in_another_thread_do_not_deadlock(job, monkeypatch):
    job.start()
    read = recorder._read
    threads = [
        threading.Thread(target=import_from_bytecode, args=["model.py"], daemon=True),
        threading.Thread(target=Path("settings.yaml").read_text, daemon=True),
    ]

    def read_while_the_other_waits(file, size):
        if Path(file).name == "model.py" and threads[1].ident is None:
            threads[1].start()
            threads[1].join(0.2)
        return read(file, size)

    monkeypatch.setattr(recorder, "_read", read_while_the_other_waits)
    threads[0].start()
    for thread in threads:
        thread.join(10)
    job.outside()

    assert not any(thread.is_alive() for thread in threads)
    assert "model.py" in list_inputs(job)
    assert "settings.yaml" in list_inputs(job)


def test_the_check_for_stale_reads_runs_no_listener_under_its_lock(tmp_path):
    (file := tmp_path / "port.txt").write_text("1234")
    reads = StaleReads(MagicMock(), MagicMock(), MagicMock())
    with list_opened_files() as opened:
        assert reads.add(str(file))
        (tmp_path / "log.txt").write_text("the script's")
    assert opened == ["log.txt"]
