"""Detecting and describing full disks."""

import errno
import os
import subprocess
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zrun.agent.host import health
from zrun.agent.host.health import full_disks


def disk(free_blocks: int, *, inodes: int = 1000, inodes_free: int = 10) -> SimpleNamespace:
    return SimpleNamespace(f_bavail=free_blocks, f_frsize=4096, f_blocks=256, f_files=inodes, f_favail=inodes_free)


def mount_point(path: Path) -> str:
    return subprocess.run(["stat", "-c", "%m", path], capture_output=True, text=True, check=True).stdout.strip()


def test_a_disk_with_free_space_is_not_reported(tmp_path: Path) -> None:
    assert full_disks([tmp_path, tmp_path / "not" / "there", Path("/no/such/place")]) == []


def test_a_full_disk_is_reported_once_with_its_free_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: disk(0))
    assert full_disks([tmp_path / "ck", tmp_path]) == [f"{mount_point(tmp_path)} (0 bytes free of 1048576)"]


def test_inode_exhaustion_is_reported_only_if_the_disk_counts_inodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: disk(200, inodes_free=0))
    assert full_disks([tmp_path]) == [], "rclone reports that, and still creates files"
    monkeypatch.setattr(health, "stat_new_file", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    assert full_disks([tmp_path]) == []
    monkeypatch.setattr(health, "stat_new_file", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    assert full_disks([tmp_path]) == [f"{mount_point(tmp_path)} (no inodes free of 1000)"]
    monkeypatch.setattr(os, "statvfs", lambda _: disk(200, inodes=0, inodes_free=0))
    assert full_disks([tmp_path]) == []
