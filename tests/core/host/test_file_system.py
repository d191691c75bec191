"""Detection of network file systems."""

from pathlib import Path

import pytest

from zrun.core.host import file_system


def test_the_longest_matching_mount_point_gives_the_file_system_type(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text(
        "/dev/sda / ext4 rw 0 0\nsrv:/a /shared nfs4 rw 0 0\ntmpfs /shared/fast tmpfs rw 0 0\nx /my\\040disk lustre rw 0 0\n"
        "you@host: /home/far fuse.sshfs rw 0 0\n"
    )
    monkeypatch.setattr(file_system, "MOUNTS", mounts)
    kinds = {
        name: file_system.kind_of(Path(name))
        for name in ("/home/a", "/shared/runs", "/shared/fast/x", "/my disk/a", "/sharedx")
    }
    assert kinds == {
        "/home/a": "ext4",
        "/shared/runs": "nfs4",
        "/shared/fast/x": "tmpfs",
        "/my disk/a": "lustre",
        "/sharedx": "ext4",
    }
    assert file_system.is_network(Path("/shared/runs"))
    assert file_system.is_network(Path("/home/far/runs"))
    assert not file_system.is_network(Path("/shared/fast"))
