"""A copy at a fault that a forked process writes: frozen at the fork, detached from the rank, and awaited."""

import fcntl
import mmap
import os
import signal
import socket
import threading
import time
from pathlib import Path

import pytest
import torch
from tests.state.snapshot.test_fault_copy import Job

from zrun.core.errors import CheckpointError
from zrun.core.host import syscalls
from zrun.core.ipc.copy_writer import await_writers, end_writer, find_writer
from zrun.core.ipc.snapshots import KINDS, file_name, read_sealed
from zrun.state.snapshot import fault_copy, forked_write
from zrun.state.snapshot.files import SnapshotPaths
from zrun.state.snapshot.slot import Slot

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")

FILES = f"/proc/{os.getpid()}/fd"
ROOM = 1 << 30


@pytest.fixture
def gate(tmp_path, monkeypatch):
    """Any copy is worth a fork, and a forked writer begins once this file exists."""
    path, write, rank = tmp_path / "gate", Slot.write, os.getpid()

    def gated(*arguments):
        while os.getpid() != rank and not path.exists():
            time.sleep(0.01)
        write(*arguments)

    monkeypatch.setattr(Slot, "write", gated)
    monkeypatch.setattr(fault_copy, "_FORK_BYTES", 0)
    monkeypatch.setattr(fault_copy, "_FORK_SHARE", 0)
    monkeypatch.setattr(forked_write, "_ANSWER_S", 60)
    return path


@pytest.fixture
def job(gate):
    handles = [syscalls.anonymous_file(file_name(0, kind)) for kind in KINDS]
    page, *slots, fault = (f"{FILES}/{handle}" for handle in handles)
    job = Job(SnapshotPaths(page, tuple(slots), fault))
    job.train(5)
    yield job
    job.copy.close()
    end_writer(page)
    for handle in handles:
        os.close(handle)


def test_the_copy_is_of_the_fork_whatever_the_rank_does_next_and_the_restore_waits_for_it(job, gate):
    before = job.top()
    job.backward()
    assert job.copy.take(room=ROOM)[0] == 5
    job.rest()
    job.train(2)
    assert read_sealed(job.places.fault) is None
    await_writers(FILES, gate.touch)
    job.same_as(before, 5)


def test_the_writer_keeps_no_port_lock_or_parent_of_the_rank_and_ignores_the_schedulers_signals(job, gate, tmp_path):
    before = job.top()
    (tmp_path / "locked").write_bytes(b"x")
    with socket.create_server(("127.0.0.1", 0)) as server, (tmp_path / "locked").open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        address = server.getsockname()
        with mmap.mmap(file.fileno(), 1):
            job.copy.take(room=ROOM)
    socket.create_server(address).close()
    with (tmp_path / "locked").open() as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    writer = find_writer(job.places.page)
    assert os.getsid(writer) != os.getsid(0)
    assert f"PPid:\t{os.getpid()}\n" not in Path(f"/proc/{writer}/status").read_text()
    os.kill(writer, signal.SIGTERM)
    await_writers(FILES, gate.touch)
    job.same_as(before, 5)


def test_a_late_writer_is_killed_and_leaves_nothing_to_restore(job):
    job.top()
    job.copy.take(room=ROOM)
    os.kill(find_writer(job.places.page), signal.SIGSTOP)
    await_writers(FILES, lambda: None, within_s=0)
    assert not find_writer(job.places.page)
    assert read_sealed(job.places.fault) is None


@pytest.mark.parametrize("obstacle", ["no room", "shared memory", "a mapped file", "no fork"])
def test_otherwise_the_rank_writes_the_copy_itself(job, obstacle, tmp_path, monkeypatch):
    weight = job.net.last.weight
    if obstacle == "shared memory":
        weight.share_memory_()
    elif obstacle == "a mapped file":
        torch.save(weight.data, tmp_path / "weight.pt")
        weight.data = torch.load(tmp_path / "weight.pt", mmap=True)
    elif obstacle == "no fork":
        monkeypatch.setattr(os, "fork", lambda: os.close(-1))
    job.copy._state = None
    before = job.top()
    job.copy.take(room=1 if obstacle == "no room" else ROOM)
    assert not find_writer(job.places.page)
    job.same_as(before, 5)


def test_a_change_that_was_under_way_at_the_fork_refuses_the_copy(job, gate, monkeypatch):
    job.top()
    gate.touch()
    monkeypatch.setattr(forked_write, "_await_operator", lambda: job.net.last.weight.detach().mul_(2) is not None)
    with pytest.raises(CheckpointError, match="was changed"):
        job.copy.take(room=ROOM)
    assert not find_writer(job.places.page)
    assert read_sealed(job.places.fault) is None


def test_the_watcher_thread_forks_while_the_training_thread_computes(job, gate, monkeypatch):
    """The child may inherit a lock that the training thread holds, and then the rank has to write the copy itself."""
    start, handed_over = forked_write.start, []

    def recorded(*arguments):
        handed_over.append(start(*arguments))
        return handed_over[-1]

    monkeypatch.setattr(forked_write, "start", recorded)
    monkeypatch.setattr(forked_write, "_ANSWER_S", 5)
    before = job.top()
    watcher = threading.Thread(target=job.copy.take, kwargs={"room": ROOM})
    watcher.start()
    while watcher.is_alive():
        job.backward()
    assert handed_over == [bool(find_writer(job.places.page))]
    await_writers(FILES, gate.touch)
    job.same_as(before, 5)


def test_the_rank_writes_the_copy_itself_if_the_child_does_not_answer(job, monkeypatch):
    def stuck(line, *_):
        os.closerange(3, line)
        os.closerange(line + 1, os.sysconf("SC_OPEN_MAX"))
        os.read(line, 1)  # until the rank gives up

    monkeypatch.setattr(forked_write, "_run_writer", stuck)
    monkeypatch.setattr(forked_write, "_ANSWER_S", 0.1)
    before = job.top()
    job.copy.take(room=ROOM)
    assert not find_writer(job.places.page)
    job.same_as(before, 5)
