"""What counts as a stalled rank's work, and which sleeping threads can never go on."""

import os
import platform
import socket
import subprocess
import sys
import threading

import pytest
from tests.e2e.conftest import until

from zrun.agent.monitor.blocked_threads import find_block, is_locked
from zrun.agent.monitor.process_sample import time_suspended
from zrun.agent.monitor.sampler import MainThread, Totals, read_main_thread
from zrun.agent.monitor.work import WorkMeter
from zrun.core.host import procfs
from zrun.wire.report import Wait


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


def steady_seconds(bytes_at, period_s=1.0, seconds=120):
    """Return the times at which the traffic of other threads counts as steady."""
    meter = WorkMeter(totals(0.0, network=bytes_at(0.0)))
    times = []
    for index in range(1, int(seconds / period_s) + 1):
        meter.record(totals(index * period_s, network=bytes_at(index * period_s)), disturbed=False)
        times += [index * period_s] if meter.has_steady_traffic else []
    return times


def bursts(size, every_s, first_s):
    return lambda at: size * max(0, int((at - first_s) // every_s) + 1)


@pytest.mark.parametrize("period_s", [0.5, 1.0, 1.03])
@pytest.mark.parametrize(("size", "every_s"), [(120, 0.1), (24_000, 3), (7000, 6), (8500, 8)])
def test_a_pools_requests_are_steady_before_a_sessions_wait_is_over_and_stay_so(size, every_s, period_s):
    times = steady_seconds(bursts(size, every_s, first_s=every_s), period_s)
    assert times[0] <= 25
    assert len(times) == round((times[-1] - times[0]) / period_s) + 1
    assert times[-1] > 118


@pytest.mark.parametrize("period_s", [0.5, 1.0, 1.03])
@pytest.mark.parametrize("every_s", [10, 15, 30])
@pytest.mark.parametrize("poll_bytes", [0, 100])
def test_a_trackers_bursts_are_never_steady_not_even_the_first(every_s, period_s, poll_bytes):
    polls = bursts(poll_bytes, 2, first_s=0.5)
    for tenth in range(0, 10 * every_s, 7):
        posts = bursts(60_000, every_s, first_s=tenth / 10)
        assert not steady_seconds(lambda at, posts=posts: posts(at) + polls(at), period_s)


def test_a_trickle_is_not_steady_traffic():
    assert not steady_seconds(bursts(900, 1, first_s=1))


def test_a_gap_ends_steady_traffic_and_is_forgotten_when_that_returns():
    times = steady_seconds(lambda at: 2000 * int(min(at, 40) + max(0, at - 60)))
    assert times == [*range(13, 49), *range(73, 121)]


def test_a_main_threads_counters_leave_out_the_other_threads():
    reader, writer = socket.socketpair()
    with reader, writer:
        before = read_main_thread(os.getpid()).io_bytes
        thread = threading.Thread(target=os.write, args=(writer.fileno(), bytes(100_000)))
        thread.start()
        thread.join()
        assert read_main_thread(os.getpid()).io_bytes - before < 100_000
        os.read(reader.fileno(), 100_000)
        assert read_main_thread(os.getpid()).io_bytes - before >= 100_000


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


def test_a_thread_in_state_d_need_not_be_in_a_file_system(tmp_path):
    # posix_spawn keeps its caller in state D until the child has opened its files.
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    spawn = f"os.posix_spawn('/bin/true', ['true'], {{}}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, '{fifo}', 0, 0)])"
    program = f"import os, sys; {spawn}; print(flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
        try:
            until("it is blocked", lambda: procfs.children(rank.pid) and find_block([rank.pid]) is Wait.UNINTERRUPTIBLE)
        finally:
            fifo.write_bytes(b"")
        rank.stdout.readline()
        assert find_block([rank.pid]) is None


@pytest.mark.skipif(platform.machine() != "x86_64", reason="the calls have the numbers of x86-64")
@pytest.mark.parametrize(
    ("state", "function", "call", "block"),
    [
        pytest.param("S", "request_wait_answer", "running", Wait.BLOCKED, id="FUSE"),
        pytest.param("D", "rpc_wait_bit_killable", "0 0x3 0x0 0x0", Wait.BLOCKED, id="a read on NFS"),
        pytest.param("D", "rpc_wait_bit_killable", "257 0x0 0x0 0x80000", Wait.BLOCKED, id="an open on NFS"),
        pytest.param("D", "0", "74 0x3 0x0 0x0", Wait.BLOCKED, id="fsync"),
        pytest.param("D", "folio_wait_bit_common", "-1 0x0 0x0", Wait.BLOCKED, id="a page fault on a file"),
        pytest.param("D", "os_acquire_rwlock_write", "-1 0x0 0x0", Wait.UNINTERRUPTIBLE, id="one in the driver"),
        pytest.param("D", "os_acquire_rwlock_write", "16 0x4 0x0 0x0", Wait.UNINTERRUPTIBLE, id="an ioctl"),
        pytest.param("D", "0", "0 0x4 0x0 0x0", Wait.UNINTERRUPTIBLE, id="a read of a device"),
        pytest.param("D", "0", "257 0x0 0x0 0x80002", Wait.UNINTERRUPTIBLE, id="an open of a device"),
        pytest.param("D", "0", "3 0x5 0x0 0x0", Wait.UNINTERRUPTIBLE, id="a close of anything"),
        pytest.param("D", "0", "", Wait.UNINTERRUPTIBLE, id="a sandbox"),
        pytest.param("S", "pipe_read", "0 0x3 0x0 0x0", None, id="a read of a named pipe"),
    ],
)
def test_a_thread_is_in_a_file_system_only_on_evidence(tmp_path, monkeypatch, state, function, call, block):
    task = tmp_path / "7/task/8"
    (task / "fd").mkdir(parents=True)
    (task / "fd/3").symlink_to("/data/shard")
    (task / "fd/4").symlink_to("/dev/nvidiactl")
    (task / "stat").write_text(f"8 (python) {state}" + " 0" * 50)
    (task / "wchan").write_text(function)
    (task / "syscall").write_text(call)
    monkeypatch.setattr(procfs, "PROC", tmp_path)
    assert find_block([7]) is block


@pytest.mark.parametrize(("per_second", "is_work"), [({"cpu_s": 0.2}, True), ({"network": 8000}, False)])
def test_a_suspension_ends_neither_work_nor_steady_traffic(per_second, is_work):
    def totals_after(ran_s, suspended_s=0):
        return totals(ran_s + suspended_s, **{name: rate * ran_s for name, rate in per_second.items()})

    meter = WorkMeter(totals_after(0))
    for second in range(1, 20):
        meter.record(totals_after(second), disturbed=False)
    meter.record(totals_after(20, 600), disturbed=False, suspended_s=time_suspended(601))
    assert (meter.works, meter.has_steady_traffic) == (is_work, not is_work)


@pytest.mark.parametrize(
    ("threads", "every_s", "is_steady"), [(4, 5, True), (4, 1, True), (1, 5, False), (4, 15, False)]
)
def test_requests_on_connections_of_their_own_count_although_their_answers_are_never_seen(threads, every_s, is_steady):
    def totals_at(second):
        return Totals(at=second, sockets={threads * (second // every_s) + thread: 200 for thread in range(threads)})

    meter = WorkMeter(totals_at(0))
    steady = []
    for second in range(1, 60):
        meter.record(totals_at(second), disturbed=False)
        steady.append(meter.has_steady_traffic and not meter.works)
    assert steady[24:] == [is_steady] * 35
