"""What counts as a stalled rank's work, and which sleeping threads can never go on."""

import os
import socket
import subprocess
import sys
import threading

import pytest
from tests.e2e.conftest import until

from zrun.agent.monitor.blocked_threads import is_locked, waits_for_file_system
from zrun.agent.monitor.sampler import MainThread, Sampler, Totals
from zrun.agent.monitor.work import WorkMeter
from zrun.core.host import procfs


def works_at_each_second(totals_at, seconds=120, disturbed=False):
    meter = WorkMeter(totals_at(0))
    seen = []
    for second in range(1, seconds + 1):
        meter.record(totals_at(second), disturbed=disturbed)
        seen.append(meter.works)
    return seen


def totals(at, cpu_s=0.0, file_bytes=0, network=0, own_io=0, sleeps=0, printed=0):
    return Totals(at, cpu_s, file_bytes, {1: network}, {1: MainThread(own_io, sleeps, {1: network})}, printed)


@pytest.mark.parametrize(
    "totals_at",
    [
        pytest.param(lambda at: totals(at, cpu_s=0.2 * at), id="computing on a loaded host"),
        pytest.param(lambda at: totals(at, file_bytes=(at // 20) << 24), id="a thread writes in bursts"),
        pytest.param(lambda at: totals(at, network=20_000 * at), id="a thread downloads slowly"),
        pytest.param(lambda at: totals(at, own_io=at // 25), id="the main thread prints or reads a little"),
        pytest.param(lambda at: totals(at, network=at // 20, sleeps=at // 20), id="the main thread calls a server"),
    ],
)
def test_slow_work_counts_without_a_gap(totals_at):
    assert all(works_at_each_second(totals_at)[25:])


@pytest.mark.parametrize(
    "totals_at",
    [
        pytest.param(lambda at: totals(at, at // 15, 900_000 * (at // 15), 50_000 * (at // 15)), id="a tracker"),
        pytest.param(lambda at: totals(at, printed=80 * at), id="another thread prints"),
        pytest.param(lambda at: totals(at, sleeps=at), id="the main thread only polls"),
        pytest.param(lambda at: totals(at, cpu_s=9000.0, file_bytes=1 << 40), id="work before the stall"),
    ],
)
def test_background_activity_never_counts(totals_at):
    assert not any(works_at_each_second(totals_at))


def test_work_counts_for_half_a_minute_after_its_end():
    assert works_at_each_second(lambda at: totals(at, cpu_s=8.0 * min(at, 10))).index(False) == 39


def test_a_dump_for_the_agent_is_no_work_but_hides_no_output():
    assert not any(works_at_each_second(lambda at: totals(at, file_bytes=at << 24, own_io=at), disturbed=True))
    assert all(works_at_each_second(lambda at: totals(at, own_io=at, printed=at), disturbed=True))


def test_a_main_threads_counters_leave_out_the_other_threads():
    reader, writer = socket.socketpair()
    with reader, writer:
        before = Sampler().read_main_thread(os.getpid(), 0.0).io_bytes
        thread = threading.Thread(target=os.write, args=(writer.fileno(), bytes(100_000)))
        thread.start()
        thread.join()
        assert Sampler().read_main_thread(os.getpid(), 0.0).io_bytes - before < 100_000
        os.read(reader.fileno(), 100_000)
        assert Sampler().read_main_thread(os.getpid(), 0.0).io_bytes - before >= 100_000


WORKER = """
import multiprocessing.resource_sharer, multiprocessing, signal, socket, threading, time
lock = threading.Lock()
lock.acquire()
def beside(call, *arguments):
    threading.Thread(target=call, args=arguments, daemon=True).start()
{before}
print(flush=True)
{wait}
"""


@pytest.mark.parametrize(
    ("before", "wait", "locked"),
    [
        ("", "lock.acquire()", True),
        ("beside(lock.acquire); multiprocessing.resource_sharer.DupFd(1)", "lock.acquire()", True),
        ("", "lock.acquire(timeout=600)", False),
        ("", "time.sleep(600)", False),
        ("shared = multiprocessing.Lock(); shared.acquire()", "shared.acquire()", False),
        ("signal.signal(signal.SIGALRM, print)", "lock.acquire()", False),
        ("beside(time.sleep, 600)", "lock.acquire()", False),
        ("beside(socket.create_server(('127.0.0.1', 0)).accept)", "lock.acquire()", False),
    ],
)
def test_a_process_is_locked_only_if_nothing_can_wake_it(before, wait, locked, tmp_path):
    command = [sys.executable, "-c", WORKER.format(before=before, wait=wait)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"TMPDIR": str(tmp_path)}) as worker:
        try:
            worker.stdout.readline()
            until("its threads sleep", lambda: all(thread.state == "S" for thread in procfs.read_threads(worker.pid)))
            if locked:
                until("it is seen as locked", lambda: is_locked(worker.pid))
            else:
                assert not is_locked(worker.pid)
        finally:
            worker.kill()


def test_a_thread_in_uninterruptible_sleep_counts_as_blocked(tmp_path):
    # posix_spawn keeps its caller in state D until the child has opened its files.
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    spawn = f"os.posix_spawn('/bin/true', ['true'], {{}}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, '{fifo}', 0, 0)])"
    program = f"import os, sys; {spawn}; print(flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
        try:
            until("it is blocked", lambda: procfs.children(rank.pid) and waits_for_file_system(rank.pid))
        finally:
            fifo.write_bytes(b"")
        rank.stdout.readline()
        assert not waits_for_file_system(rank.pid)
