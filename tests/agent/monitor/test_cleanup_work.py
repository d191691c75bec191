"""Which work of a real process counts as a save."""

import os
import subprocess
import sys
import time

import pytest
from tests.e2e.conftest import until

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.cleanup_work import CleanupWork
from zrun.agent.monitor.sampler import Sampler
from zrun.core.host import procfs

WORK = {
    "nothing": ("pass", False),
    "a write": ("open('state', 'wb', buffering=0).write(bytes(4096))", True),
    "a child's write": ("os.system('head -c 4096 /dev/zero > state')", True),
    "a line in a log": ("open('log', 'ab', buffering=0).write(bytes(80))", False),
    "much output": ("os.write(1, bytes(100_000))", False),
    "a blocked open": ("open('fifo', 'wb')", True),
    "a blocked write": ("os.write(os.open('fifo', os.O_RDWR), bytes(1 << 20))", True),
    "a wait for input": ("open('fifo', 'rb')", False),
    "a full pipe": ("os.write(os.pipe()[1], bytes(1 << 20))", False),
}


@pytest.mark.parametrize("name", WORK)
def test_a_save_writes_or_is_blocked_in_a_file_system(tmp_path, name):
    code, is_save = WORK[name]
    os.mkfifo(tmp_path / "fifo")
    script = f"import os\nos.mkdir('ready')\ninput()\nos.mkdir('begun')\n{code}\ninput()"
    sampler = Sampler()
    sampler.output_files[0] = [tmp_path / "out"]
    with (tmp_path / "out").open("wb") as out:
        process = subprocess.Popen([sys.executable, "-c", script], cwd=tmp_path, stdin=subprocess.PIPE, stdout=out)

    def sleeps_after(mark):
        return (
            (tmp_path / mark).exists()
            and procfs.read_stat(process.pid).state == "S"
            and not procfs.children(process.pid)
        )

    work = CleanupWork()
    workers = [WorkerRecord(0, process.pid)]
    with process:
        try:
            until("the start", lambda: sleeps_after("ready"))
            work.measure(workers, sampler, 1.0)
            os.write(process.stdin.fileno(), b"\n")
            until("the work", lambda: sleeps_after("begun"))
            writing = work.measure(workers, sampler, 2.0).writing | work.measure(workers, sampler, 3.0).writing
        finally:
            process.kill()
    assert writing == ({process.pid} if is_save else set())


WITH_CHILD = """
import os, subprocess, sys
loop = "while read size; do head -c $size /dev/zero >> log; echo; done"
child = subprocess.Popen(["bash", "-c", loop], stdin=-1, stdout=-1)
for line in sys.stdin:
    own, childs = line.split()
    open("state", "ab", buffering=0).write(bytes(int(own)))
    os.write(child.stdin.fileno(), f"{childs}\\n".encode())
    child.stdout.readline()
    print(flush=True)
"""


@pytest.mark.parametrize(
    ("is_old", "own_bytes", "childs_bytes", "is_logging"),
    [(True, 0, 3000, True), (True, 0, 300_000, False), (True, 3000, 3000, False), (False, 0, 3000, False)],
    ids=["a logger", "a fast save", "a save beside a logger", "a child of the cleanup"],
)
def test_only_slow_writes_below_a_child_from_before_the_fault_may_be_logging(
    tmp_path, is_old, own_bytes, childs_bytes, is_logging
):
    raised_at = time.time()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", WITH_CHILD], cwd=tmp_path, text=True, **pipes) as process:

        def write(own, childs):
            print(own, childs, file=process.stdin, flush=True)
            process.stdout.readline()

        write(0, 0)
        worker = WorkerRecord(0, process.pid)
        worker.in_flight_error = {"at": time.time() + 1 if is_old else raised_at}
        work = CleanupWork()
        work.measure([worker], Sampler(), 1.0)
        write(own_bytes, childs_bytes)
        measured = work.measure([worker], Sampler(), 2.0)
    assert measured.writing == {process.pid}
    assert measured.logging == ({process.pid} if is_logging else set())


WITH_GLOO = """
import os, pathlib, sys, threading
from concurrent.futures import ThreadPoolExecutor
def name_thread():
    pathlib.Path(f"/proc/self/task/{threading.get_native_id()}/comm").write_text("pt_gloo_runloop")
gloo = ThreadPoolExecutor(1, initializer=name_thread)
peer = os.open(os.devnull, os.O_WRONLY)
for line in sys.stdin:
    sent, saved = map(int, line.split())
    gloo.submit(os.writev, peer, [bytes(sent)]).result()
    open("state", "ab", buffering=0).write(bytes(saved))
    print(flush=True)
"""


@pytest.mark.parametrize(("sent", "saved"), [(3000, 3000), (1 << 20, 1 << 19), (3000, 0), (1 << 20, 0)])
def test_the_messages_of_gloo_are_no_save_and_hide_none(tmp_path, sent, saved):
    work = CleanupWork()
    with subprocess.Popen([sys.executable, "-c", WITH_GLOO], cwd=tmp_path, stdin=-1, stdout=-1, bufsize=0) as process:
        for now in (1.0, 2.0):
            process.stdin.write(f"{sent} {saved}\n".encode())
            process.stdout.readline()
            measured = work.measure([WorkerRecord(0, process.pid)], Sampler(), now)
    assert (bool(measured.writing), bool(measured.moving_data)) == (saved > 0, True)
