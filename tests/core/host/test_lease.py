"""Only one process can succeed a lease's holder, and only a successor makes the holder lose it."""

import errno
import os
import queue
import threading

import pytest

from zrun.core.host import lease
from zrun.core.host.lease import Holder, Lease, read_holder


@pytest.fixture
def name(tmp_path, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_S", 0.005)
    return tmp_path / "lease"


def take(name):
    return Lease.take(name, read_holder(name), 0o600)


def wait_for_renewals(name, count):
    pause = threading.Event()
    for _ in range(10_000):
        if (holder := read_holder(name)) and holder.renewals >= count:
            return
        pause.wait(0.005)
    raise AssertionError("the lease is not renewed")


def test_a_released_lease_leaves_nothing(name):
    held = take(name)
    held.keep(pytest.fail)
    wait_for_renewals(name, 2)
    held.release()
    assert not list(name.parent.iterdir())


@pytest.mark.parametrize("later_successors", [0, 1])
def test_of_two_successors_the_slower_fails(name, later_successors):
    take(name)
    seen = read_holder(name)
    for _ in range(1 + later_successors):
        take(name)
    with pytest.raises(FileExistsError):
        Lease.take(name, seen, 0o600)
    assert [path.name for path in name.parent.iterdir()] == [f"lease.{2 + later_successors}"]


def test_a_suspended_holder_finds_its_loss_even_after_the_successor_has_ended(name):
    suspended = take(name)
    successor = take(name)
    successor.keep(pytest.fail)
    successor.release()

    lost = threading.Event()
    suspended.keep(lost.set)
    assert lost.wait(60)
    suspended.release()
    holder = read_holder(name)
    assert (holder.number, holder.has_released) == (2, True)


def test_neither_errors_nor_a_deletion_lose_the_lease(name, monkeypatch):
    held = take(name)
    (name.parent / "lease.1").unlink()
    errors = [OSError(errno.EIO, os.strerror(errno.EIO))] * 10
    list_numbers = lease._list_numbers

    def fail_at_first(path):
        if errors and threading.current_thread().name == "lease":
            raise errors.pop()
        return list_numbers(path)

    monkeypatch.setattr(lease, "_list_numbers", fail_at_first)
    lost = threading.Event()
    held.keep(lost.set)
    wait_for_renewals(name, 3)
    held.release()
    assert not errors
    assert not lost.is_set()


@pytest.mark.parametrize("text", [b"", b'{"host": "box', b"[]", b"\xff"])
def test_an_incomplete_file_has_an_unknown_holder(name, text):
    (name.parent / "lease.3").write_bytes(text)
    (name.parent / "lease.notes").touch()
    assert read_holder(name) == Holder(3)


def refuse_writes_in_place(monkeypatch, number):
    """Return the list of the flags with which files are then opened."""
    real_open = os.open
    seen_flags = []

    def open_file(path, flags, *mode):
        seen_flags.append(flags)
        if flags & os.O_WRONLY and not flags & (os.O_TRUNC | os.O_CREAT):
            raise OSError(number, os.strerror(number))
        return real_open(path, flags, *mode)

    monkeypatch.setattr(os, "open", open_file)
    return seen_flags


def test_a_bucket_gets_whole_files(name, monkeypatch):
    take(name)
    held = take(name)
    refuse_writes_in_place(monkeypatch, errno.EPERM)
    messages = []
    held.keep(pytest.fail, messages.append)
    wait_for_renewals(name, 10)
    held.release()
    assert (read_holder(name).has_released, messages) == (True, [])


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO])
def test_failing_renewals_are_reported_and_truncate_nothing(name, monkeypatch, number):
    held = take(name)
    messages = queue.SimpleQueue()
    with monkeypatch.context() as patch:
        seen_flags = refuse_writes_in_place(patch, number)
        held.keep(pytest.fail, messages.put)
        assert os.strerror(number) in messages.get(timeout=60)
    wait_for_renewals(name, 20)
    held.release()
    assert messages.empty()
    assert not any(flags & os.O_TRUNC for flags in seen_flags)
