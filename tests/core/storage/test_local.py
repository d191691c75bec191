"""The file system backend writes exact bytes and reports a full disk."""

import errno
import os
import random
from pathlib import Path
from typing import Any

import pytest

from zrun.core.storage import local
from zrun.core.storage.local import LocalDisk


@pytest.mark.parametrize("taken", [1 << 30, 4097, 7])
def test_short_writes_are_completed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, taken: int) -> None:
    write = os.write
    monkeypatch.setattr("zrun.core.storage.local.os.write", lambda handle, view: write(handle, view[:taken]))
    monkeypatch.setattr(local, "SENT_AT_ONCE", 10_000)
    data = random.Random(4).randbytes(50_001)
    with LocalDisk().new_file(tmp_path / "x", len(data)) as file:
        file.write(memoryview(data)[:20_000])
        file.write(memoryview(data)[20_000:])
        file.finish()
    assert (tmp_path / "x").read_bytes() == data


def test_a_full_disk_raises_in_the_writer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_handle: int, _view: Any) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("zrun.core.storage.local.os.write", full)
    with (
        pytest.raises(OSError, match="No space"),
        LocalDisk().new_file(tmp_path / "x", 4096) as file,
    ):
        file.write(memoryview(bytes(4096)))
