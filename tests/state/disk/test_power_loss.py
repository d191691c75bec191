"""A committed checkpoint survives a power loss, which keeps of a file or a folder only what its last fsync has seen."""

import os
import shutil
import stat
from pathlib import Path

import pytest
from tests.support.state.checkpointer import Folder, Job, save

from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.manifest import MANIFEST

DRAFT = Path(__file__).parents[2] / "golden" / "draft-1"


def content(path):
    """A file's bytes, or the inode of each name in a folder."""
    if stat.S_ISDIR(path.stat().st_mode):
        return {entry.name: entry.stat().st_ino for entry in path.iterdir()}
    return path.read_bytes()


class Disk:
    """Records what each fsync makes durable, by inode, so that a later rename does not matter."""

    def __init__(self):
        self.durable = {}
        self._fsync = os.fsync

    def fsync(self, handle):
        self._fsync(handle)
        self.durable[os.fstat(handle).st_ino] = content(Path(f"/proc/self/fd/{handle}"))

    def keeps_content(self, path):
        return self.durable.get(path.stat().st_ino) == content(path)

    def keeps_name(self, path):
        return self.durable.get(path.parent.stat().st_ino, {}).get(path.name) == path.stat().st_ino


@pytest.fixture
def disk(monkeypatch):
    made = Disk()
    monkeypatch.setattr(os, "fsync", made.fsync)
    return made


@pytest.fixture(params=["new", "replaced"])
def checkpoint(request, tmp_path, disk):
    """The folder of a checkpoint whose save has returned."""
    checkpointer = Folder(tmp_path / "checkpoints").open()
    if request.param == "replaced":
        save(checkpointer, Job(steps=1), 5)
        disk.durable.clear()  # the next save may get the same inodes
    save(checkpointer, Job(steps=2), 5)
    (committed,) = scan(tmp_path / "checkpoints")
    return committed.path


def test_the_tensors_and_the_manifest_are_synced(disk, checkpoint):
    files = sorted(checkpoint.iterdir())
    assert [file.suffix for file in files] == [".json", ".safetensors"]
    assert [file.name for file in files if not disk.keeps_content(file)] == []


def test_the_names_of_the_checkpoint_and_its_files_are_synced(disk, checkpoint):
    assert [path.name for path in (checkpoint, *checkpoint.iterdir()) if not disk.keeps_name(path)] == []


def test_the_commit_of_a_written_snapshot_is_synced(disk, tmp_path):
    directory = shutil.copytree(DRAFT, tmp_path / "checkpoints")
    drafts.commit_finished(directory, "golden")
    (committed,) = scan(directory)
    assert disk.keeps_content(committed.path / MANIFEST)
    files = [committed.path / MANIFEST, *committed.path.glob("*.safetensors")]
    assert [path.name for path in (committed.path, *files) if not disk.keeps_name(path)] == []
