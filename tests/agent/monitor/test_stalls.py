"""Whether a real process that makes no progress counts as working. The clock is virtual, and /proc is real."""

import os
import signal
import socket
import subprocess
import sys

import pytest
from tests.e2e.conftest import until

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor import stalls as stalls_module
from zrun.agent.monitor.process_sample import ProcessSample
from zrun.agent.monitor.sampler import Sampler, Totals
from zrun.agent.monitor.stalls import Stalls
from zrun.core.host import procfs
from zrun.wire.report import Wait

RANK = """
import os, signal, threading, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
def beside(call):
    thread = threading.Thread(target=call)
    thread.start()
    thread.join()
def compute():
    while time.process_time() < 2:
        pass
def tell():
    os.write(1, b".")
beside(tell)
signal.sigwait([signal.SIGUSR1])
{action}
beside(tell)
signal.sigwait([signal.SIGUSR1])
"""


@pytest.mark.parametrize(
    ("action", "works"),
    [
        ("os.write(2, b'.')", True),
        ("beside(compute)", True),
        ("beside(lambda: open('/dev/zero', 'rb').read(8 << 20))", True),
        ("beside(lambda: os.write(2, b'.'))", False),
        ("beside(lambda: open('/dev/zero', 'rb').read(1 << 20))", False),
    ],
)
def test_the_work_of_a_real_process(action, works):
    sampler = Sampler()
    stalls = Stalls(sampler)
    sample = ProcessSample(Totals(at=0.0))
    with subprocess.Popen([sys.executable, "-c", RANK.format(action=action)], stdout=subprocess.PIPE) as rank:
        worker = WorkerRecord(0, rank.pid)

        def look(now):
            sample.measure(worker, now, now, sampler, set())
            stalls.update(worker, sample.totals, 0.0)
            return stalls.works(0)

        try:
            rank.stdout.read(1)
            # A longer time between two measurements would count as a suspension.
            assert not any(look(float(now)) for now in range(1, 16))
            rank.send_signal(signal.SIGUSR1)
            rank.stdout.read(1)
            assert look(16.0) is works
            stalls.update(worker, sample.totals, 16.0)
            assert not stalls.works(0), "work from before its last progress"
        finally:
            rank.kill()


POOL = """
import socket, sys
from concurrent.futures import ThreadPoolExecutor
def ask():
    with socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as server:
        while server.recv(2000, socket.MSG_WAITALL):
            server.sendall(b".")
ThreadPoolExecutor().submit(ask).result()
"""


@pytest.mark.parametrize("is_store", [False, True])
def test_requests_beside_a_main_thread_that_waits_for_a_future(is_store):
    sampler = Sampler()
    stalls = Stalls(sampler)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        sampler.store_port = port if is_store else 0
        with subprocess.Popen([sys.executable, "-c", POOL, str(port)]) as rank, server.accept()[0] as client:
            worker = WorkerRecord(0, rank.pid)
            until("its threads sleep", lambda: all(thread.state == "S" for thread in procfs.read_threads(rank.pid)))
            # The main thread may wake up once more at first, which counts as work for half a minute.
            for now in range(1, 60):
                client.sendall(bytes(2000))
                client.recv(1)
                stalls.update(worker, sampler.read(worker, (), now, in_full=True), 0.0)

    assert not stalls.works(0)
    assert stalls.choose_wait(0, None, now) is (None if is_store else Wait.TRAFFIC)
    assert stalls.choose_wait(0, Wait.POLLS, now) is (Wait.POLLS if is_store else Wait.TRAFFIC)
    for stronger in (Wait.LOCKED, Wait.JOINS):
        assert stalls.choose_wait(0, stronger, now) is stronger

    sampler.storage_may_block = lambda _still_s: True
    stalls.update(worker, sampler.read(worker, (), now + 1, in_full=True), 0.0)
    assert stalls.choose_wait(0, None, now + 1) is Wait.BLOCKED


@pytest.mark.parametrize(("is_storage_stalled", "wait"), [(False, Wait.UNINTERRUPTIBLE), (True, Wait.BLOCKED)])
def test_state_d_is_put_down_to_storage_only_if_that_has_stalled(monkeypatch, is_storage_stalled, wait):
    monkeypatch.setattr(stalls_module, "find_block", lambda _family: Wait.UNINTERRUPTIBLE)
    sampler = Sampler()
    sampler.storage_may_block = lambda _still_s: is_storage_stalled
    stalls = Stalls(sampler)
    for now in (1.0, 6.0):
        stalls.update(WorkerRecord(0, os.getpid()), Totals(at=now), 0.0)
    assert stalls.choose_wait(0, None, 6.0) is wait
    assert stalls.choose_wait(0, None, 16.0) is None
