"""Exclusive file creation never exposes an incomplete file."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from zrun.core.host.atomic_files import create_exclusive, write_bytes


@pytest.mark.parametrize("links", [True, False])
def test_a_full_disk_leaves_no_empty_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, links: bool) -> None:
    def full(handle: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    if not links:
        monkeypatch.setattr(os, "link", refuse)
    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space left"):
        create_exclusive(tmp_path / "claim-2", b"{}")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("durable", "syncs"), [(True, 2), (False, 0)])
def test_only_a_durable_replacement_waits_for_the_disk(tmp_path, monkeypatch, durable, syncs):
    synced = []
    monkeypatch.setattr(os, "fsync", synced.append)
    (tmp_path / "record").write_bytes(b"old")
    write_bytes(tmp_path / "record", b"new", durable=durable)
    assert [(path.name, path.read_bytes()) for path in tmp_path.iterdir()] == [("record", b"new")]
    assert len(synced) == syncs


def refuse(source: Path, target: Path) -> None:
    raise OSError(errno.EPERM, "Operation not permitted")


def test_exclusive_creation_works_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "link", refuse)
    create_exclusive(tmp_path / "token", b"x")
    with pytest.raises(FileExistsError):
        create_exclusive(tmp_path / "token", b"y")
    assert [(p.name, p.read_bytes()) for p in tmp_path.iterdir()] == [("token", b"x")]


def test_an_existing_file_is_detected_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create_exclusive(tmp_path / "token", b"x")

    def full(handle: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(FileExistsError):
        create_exclusive(tmp_path / "token", b"y")


def test_creation_succeeds_if_the_servers_first_reply_was_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    link = os.link

    def twice(*names: Any) -> None:
        link(*names)
        link(*names)

    monkeypatch.setattr(os, "link", twice)
    create_exclusive(tmp_path / "token", b"x")
    assert [(p.name, p.read_bytes()) for p in tmp_path.iterdir()] == [("token", b"x")]
