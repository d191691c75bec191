"""The files shared with a scheduler: the liveness file and eviction notices."""

import os
import time
from pathlib import Path

from zrun.agent.liveness_file import _LIVENESS_S, LivenessFile
from zrun.agent.notices import AHEAD_S, NoticeReader


def test_the_file_is_written_now_and_then_and_at_once_when_the_connection_changes(tmp_path: Path) -> None:
    file = tmp_path / "alive"
    alive = LivenessFile(file)
    alive.tick(10.0, connected=False)
    assert file.read_text() == "away\n"
    file.unlink()
    alive.tick(10.0 + _LIVENESS_S / 2, connected=False)
    assert not file.exists()
    alive.tick(10.1 + _LIVENESS_S / 2, connected=True)
    assert file.read_text() == "connected\n"
    file.unlink()
    alive.tick(20.0, connected=True)
    assert file.exists()


def test_a_missing_liveness_folder_is_ignored(tmp_path: Path) -> None:
    LivenessFile(None).tick(10.0, connected=True)
    LivenessFile(tmp_path / "no" / "folder").tick(10.0, connected=True)
    assert list(tmp_path.iterdir()) == []


def test_only_a_fresh_notice_says_why_a_node_leaves(tmp_path: Path) -> None:
    file = tmp_path / "notice"
    notices = NoticeReader("a", file)
    now = time.time()
    assert notices.newest(now) == ""
    file.write_text("gpu-7 gets\ta new driver\nsecond line\n")
    assert notices.newest(now) == "gpu-7 gets a new driver"
    os.utime(file, (now - AHEAD_S - 5, now - AHEAD_S - 5))
    assert notices.newest(now) == ""
    assert NoticeReader("a", None).newest(now) == ""
