"""The files that the agent appends to stay open while a job trains, and still get all that it copies."""

import errno
import os
from pathlib import Path

import pytest

from zrun.agent.logs import batch_records
from zrun.agent.logs.appender import Appender
from zrun.agent.logs.batch_records import BatchRecords
from zrun.core.host.storage_thread import StorageThread
from zrun.formats.batches.records import segment_path


def descriptors_of(path):
    return [link.name for link in Path("/proc/self/fd").iterdir() if link.resolve() == path]


def test_appends_share_one_open(tmp_path, monkeypatch):
    appender = Appender(path := tmp_path / "lines")
    appender.append_lines(b"1\n")
    monkeypatch.setattr(os, "open", None)
    monkeypatch.setattr(os, "pread", None)
    assert appender.append_lines(b"2\n") == 4
    monkeypatch.undo()
    assert path.read_text() == "1\n2\n"
    appender.close()
    assert not descriptors_of(path)


def replace(path):
    path.with_name("other").write_text("x\n")
    path.with_name("other").replace(path)


@pytest.mark.parametrize(
    ("change", "expected"),
    [(Path.unlink, "2\n"), (replace, "x\n2\n"), (lambda path: os.truncate(path, 1), "1\n2\n")],
)
def test_a_file_that_was_changed_meanwhile_is_reopened(tmp_path, change, expected):
    appender = Appender(path := tmp_path / "lines")
    appender.append_lines(b"1\n")
    change(path)
    appender.append_lines(b"2\n")
    assert path.read_text() == expected


def test_an_error_that_only_the_flush_reports_fails_the_append(tmp_path, monkeypatch):
    close = os.close

    def close_over_quota(descriptor):
        close(descriptor)
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    appender = Appender(path := tmp_path / "lines")
    with monkeypatch.context() as patch:
        patch.setattr(os, "close", close_over_quota)
        with pytest.raises(OSError, match="quota"):
            appender.append_lines(b"1\n")
    assert not descriptors_of(path)


def test_a_copy_of_batch_records_is_open_only_while_it_grows(tmp_path, monkeypatch):
    monkeypatch.setattr(batch_records, "COPY_EVERY_S", 0)
    storage = StorageThread()
    records = BatchRecords(tmp_path, tmp_path / "run", storage)
    copy = segment_path(tmp_path / "run", 0, 0)

    def copy_after(text):
        with segment_path(tmp_path, 0, 0).open("a") as segment:
            segment.write(text)
        records.poll()
        storage.finish()
        return copy.read_text(), len(descriptors_of(copy))

    assert [copy_after(text) for text in ("a", "b\n", "", "c")] == [("a", 1), ("ab\n", 1), ("ab\n", 0), ("ab\nc", 1)]
    records.drain()
    assert not descriptors_of(copy)
    storage.close()
