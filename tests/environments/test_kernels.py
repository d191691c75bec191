"""Process supervision and memory files without pidfd, memfd or a complete /proc."""

import os
import subprocess
import sys

import pytest
from tests.environments import matrix

from zrun.core.host import procfs
from zrun.doctor.node import _system

WATCH = """
import selectors, signal, subprocess, sys
from zrun.core.host import procfs as proc_table, syscalls
from zrun.agent.shim.child_watch import ChildWatch

if "hidden" in sys.argv:  # as gVisor does
    real = proc_table.read_stat
    proc_table.read_stat = lambda pid: (found := real(pid)) and found._replace(exit_status=0)
messages, selector = [], selectors.DefaultSelector()
watch = ChildWatch(selector, messages.append, lambda pid: None)
launcher = "import os; print(os.posix_spawnp('sleep', ['sleep', '60'], {}), flush=True); os.read(0, 1)"
with subprocess.Popen([sys.executable, "-S", "-c", launcher], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
    rank = proc_table.read_stat(int(parent.stdout.readline())).proc
    watch.add_rank(0, rank)
    assert not syscalls.send(rank.pid, signal.SIGKILL, rank.started - 1), "a reused pid"
    watch.poll_processes([])
    assert watch.pids == [rank.pid], "a running rank was reported as exited"
    assert syscalls.send(rank.pid, signal.SIGTERM, rank.started)
    while watch.pids:
        watch.poll_processes([key.fd for key, _ in selector.select(0.01 if watch.needs_polling else None)])
print(messages[-1]["exit_code"], messages[-1]["signal"])
"""
MEMORY = """
import os
from pathlib import Path
from zrun.agent.shim.main import MemoryFiles
import zrun.core.ipc.snapshots
from zrun.core.ipc import snapshots as memory_files
from zrun.core.host import syscalls

MemoryFiles().make([3])
files = zrun.core.ipc.snapshots.list_snapshot_files("/proc/self/fd")[3]
assert files.keys() == set(memory_files.SNAPSHOT_SLOTS)
path = Path(files[memory_files.SNAPSHOT_SLOTS[0]])
path.write_bytes(b"state")
handle = os.open(path, os.O_RDWR)
syscalls.resize_for_mapping(handle, 6)
assert path.read_bytes() == b"state\\0"
assert path.stat().st_nlink == 0
print(*syscalls.probe_rejected_calls())
try:
    syscalls.resize_for_mapping(handle, 1 << 50)
except OSError as error:
    print(error.strerror)
"""


@pytest.mark.parametrize("restrict", ["conda", "enosys", "eperm", "no-signal"])
def test_a_rank_is_watched_and_signalled(restricted, restrict):
    assert restricted(restrict, "-c", WATCH) == "None SIGTERM\n"


def test_a_hidden_exit_status_is_not_taken_for_success(restricted):
    assert restricted("enosys", "-c", WATCH, "hidden") == "None None\n"


@pytest.mark.parametrize("restrict", ["enosys", "eperm"])
def test_memory_files_fall_back_to_dev_shm_within_its_size(restricted, restrict):
    assert restricted(restrict, "-c", MEMORY) == "pidfd memfd\n/dev/shm would be more than half full\n"


def test_conda_python_loses_nothing(restricted):
    assert restricted("conda", "-c", MEMORY) == restricted("", "-c", MEMORY)


def test_children_are_found_without_proc_children(monkeypatch):
    monkeypatch.setattr(procfs, "LISTS_CHILDREN", False)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert child.pid in procfs.children(os.getpid())
        assert procfs.children(child.pid) == []


def test_doctor_names_each_fallback():
    found = list(_system({"unavailable": {"pidfd": "ENOSYS", "memfd": "EPERM"}, "exit_status": False}, {}))
    assert [(weight, text.split(":")[0]) for weight, text, _ in found] == [
        ("note", "no pidfd (ENOSYS)"),
        ("note", "no memfd (EPERM)"),
        ("note", "/proc shows no exit statuses (gVisor?)"),
    ]


@pytest.mark.e2e
@pytest.mark.long
def test_a_job_resumes_exactly_with_all_restrictions_at_once(tmp_path):
    assert "weights" in matrix.check(f"{sys.executable},conda,enosys,nfs", tmp_path)
