"""A rank's log on storage that stalls."""

import errno
import threading

import pytest

from zrun.agent.logs.deferred import DeferredLog
from zrun.agent.logs.offsets import OffsetFile
from zrun.agent.logs.writer import LogFile
from zrun.agent.run_storage import PROBE_S, RunStorage
from zrun.core.host import storage_thread
from zrun.core.host.storage_thread import StorageStalledError, StorageThread


@pytest.mark.parametrize("fails", [False, True])
def test_an_append_that_meets_a_stall_is_written_exactly_once(tmp_path, monkeypatch, fails):
    monkeypatch.setattr(storage_thread, "STALL_S", 60.0)  # only the late append is meant to stall
    offsets, storage, answer = OffsetFile(tmp_path / "offset"), StorageThread(), threading.Event()
    file = LogFile(tmp_path / "log", 1 << 20, offsets)
    log = DeferredLog(file, storage)
    log.open()

    def append_late(parts):
        answer.wait()
        if fails:
            raise OSError(errno.ENOSPC, "full")
        LogFile.append(file, parts)

    with monkeypatch.context() as patch:
        patch.setattr(storage_thread, "STALL_S", 0.01)
        patch.setattr(file, "append", append_late)
        log.append([b"late\n"])
        with pytest.raises(StorageStalledError):
            log.open()
        assert log.identity == (0, 0)
        answer.set()
        storage.finish()
    log.open()
    log.append([b"next\n"])
    log.close()
    offsets.close()
    assert (tmp_path / "log").read_text() == "late\nnext\n"


def test_a_rank_that_stands_still_makes_the_agent_probe_and_name_the_storage(tmp_path, monkeypatch):
    warnings, answer, entered = [], threading.Event(), threading.Event()
    storage, data = RunStorage(tmp_path, None, warnings.append), tmp_path / "data"
    data.mkdir()
    monkeypatch.setattr("os.statvfs", lambda _: entered.set() or answer.wait())
    monkeypatch.setattr(storage_thread, "STALL_S", 0.0)
    monkeypatch.setattr("zrun.agent.run_storage.REPORT_AFTER_S", 1e-9)
    assert not storage.may_block([data], PROBE_S / 2)
    assert storage.thread.idle
    storage.may_block([data], PROBE_S)
    entered.wait()
    assert storage.may_block([data], PROBE_S)
    storage.poll()
    storage.poll()
    answer.set()
    storage.thread.finish()
    assert not storage.may_block([data], PROBE_S)
    assert [str(data) in warning for warning in warnings] == [True]
