"""A link, a lock or a truncation that zrun can do without fails nothing. The errors are those of rclone and s3fs."""

import errno
import fcntl
import os
import stat

import pytest

from zrun.client.lookup import is_supervised
from zrun.core.host import probe_files
from zrun.core.host.atomic_files import create_exclusive
from zrun.core.storage import moves, read_lock
from zrun.formats.script_saves import kept_files
from zrun.launch import runs
from zrun.launch.start import adoption
from zrun.launch.supervisor.files import hold_lock


def failing(number):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    return fail


@pytest.fixture
def failing_close(monkeypatch):
    """A file that was opened for reading and writing fails at its close."""
    real_close = os.close

    def close(handle):
        is_refused = fcntl.fcntl(handle, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR
        is_file = stat.S_ISREG(os.fstat(handle).st_mode)
        real_close(handle)
        if is_refused and is_file:
            failing(errno.EPERM)()

    monkeypatch.setattr(os, "close", close)


@pytest.mark.parametrize("number", [errno.EIO, errno.EINVAL, errno.EACCES, errno.EXDEV])
def test_a_file_is_created_once_whatever_the_error_of_its_link(tmp_path, monkeypatch, number):
    monkeypatch.setattr(os, "link", failing(number))
    create_exclusive(tmp_path / "claim", b"first")
    with pytest.raises(FileExistsError):
        create_exclusive(tmp_path / "claim", b"second")
    assert [(path.name, path.read_bytes()) for path in tmp_path.iterdir()] == [("claim", b"first")]


def test_a_link_that_was_made_despite_its_error_counts(tmp_path, monkeypatch):
    real_link = os.link

    def link(*names):
        real_link(*names)
        failing(errno.EIO)()

    monkeypatch.setattr(os, "link", link)
    create_exclusive(tmp_path / "claim", b"first")
    assert (tmp_path / "claim").read_bytes() == b"first"


def test_a_folder_that_cannot_be_linked_leaves_nothing(tmp_path, monkeypatch):
    (tmp_path / "checkpoint").mkdir()
    (tmp_path / "checkpoint/weights").touch()
    monkeypatch.setattr(os, "link", failing(errno.EIO))
    with pytest.raises(OSError, match="Input/output"):
        kept_files.link(tmp_path / "checkpoint", tmp_path / "kept")
    assert [path.name for path in tmp_path.iterdir()] == ["checkpoint"]


@pytest.mark.usefixtures("failing_close")
def test_a_checkpoint_can_be_pruned_unless_it_is_read(tmp_path):
    (tmp_path / "manifest.json").touch()
    assert not read_lock.being_read(tmp_path)
    with read_lock.lock_shared(tmp_path):
        assert read_lock.being_read(tmp_path)


@pytest.mark.usefixtures("failing_close")
@pytest.mark.parametrize("can_open", [True, False])
def test_a_run_is_adopted(tmp_path, monkeypatch, can_open):
    (tmp_path / "llama/.zrun").mkdir(parents=True)
    monkeypatch.setattr(adoption, "_saving_attempts", lambda *_: [3])
    if not can_open:
        monkeypatch.setattr(adoption, "_open_lock", failing(errno.EPERM))
    choice = adoption.adopt(tmp_path / "llama", job="train-0a1b2c", name="train", runs_dir=tmp_path / "runs", say=print)
    assert (choice.folder.job, choice.earlier_attempts) == ("train-0a1b2c", 3)


def test_the_supervisor_holds_its_lock_without_a_truncation(tmp_path, monkeypatch):
    folder = runs.make_folder(tmp_path, "train")
    monkeypatch.setattr(os, "ftruncate", failing(errno.ENOENT))
    with os.fdopen(hold_lock(folder)):
        assert is_supervised(folder)


@pytest.mark.parametrize("probe", [probe_files.named_probe, probe_files.unnamed_probe])
def test_a_probe_leaves_nothing_where_a_close_stores_the_file(tmp_path, monkeypatch, probe):
    real_open = os.open
    real_close = os.close
    paths = {}
    stored_late = []

    def open_file(path, flags, mode):
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            failing(errno.EOPNOTSUPP)()
        handle = real_open(path, flags, mode)
        paths[handle] = tmp_path / path
        return handle

    def close(handle):
        if os.fstat(handle).st_size:
            paths[handle].write_bytes(b"\n")
        else:
            stored_late.append(paths[handle])
        real_close(handle)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", open_file)
        patch.setattr(os, "close", close)
        with probe(tmp_path):
            assert paths
    assert not [*tmp_path.iterdir(), *stored_late]


def test_a_renamed_probe_is_deleted_although_its_inode_has_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(os.path, "samestat", lambda *_: False)
    assert moves.can_rename_folders(tmp_path)
    assert not list(tmp_path.iterdir())
