"""NCCL's keep-alive messages are no work, and the small traffic of a healthy job still is."""

import os
import signal
import socket
import subprocess
import sys

import pytest
from tests.e2e.conftest import until

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor import stalls as stalls_module
from zrun.agent.monitor.sampler import MainThread, Sampler, Totals, count_sleeps, find_native_sockets
from zrun.agent.monitor.stalls import Stalls
from zrun.agent.monitor.work import WorkMeter
from zrun.core.ipc.heartbeat import Flag

NEVER_S = 1e9
PERIODS = pytest.mark.parametrize("period_s", [0.8, 1.0, 1.03])


def messages(size, every_s, first_s=0.3):
    return lambda at: size * max(0, int((at - first_s) // every_s) + 1)


def neighbours(count):
    return {100 + index: messages(120, 1.001, first_s=index / count) for index in range(count)}


def judge(connections, wakes_every_s, period_s=1.0, native=()):
    """Return all pairs of (works, has steady traffic) from 25 s into the stall on."""

    def totals_at(at):
        sockets = {inode: bytes_at(at) for inode, bytes_at in connections.items()}
        main_thread = MainThread(0, messages(1, wakes_every_s)(at), sockets)
        return Totals(at, sockets=sockets, main_threads={1: main_thread}, native_sockets=native)

    meter = WorkMeter(totals_at(0.5))
    seen = set()
    for index in range(1, 150):
        meter.record(totals_at(0.5 + index * period_s), disturbed=False)
        if index * period_s >= 25:
            seen.add((meter.works, meter.has_steady_traffic))
    return seen


@PERIODS
@pytest.mark.parametrize("count", [1, 2, 16, 200])
@pytest.mark.parametrize(("wakes_every_s", "is_native"), [(NEVER_S, False), (5, False), (0.05, True), (1, True)])
def test_keep_alives_are_neither_work_nor_steady_traffic(count, wakes_every_s, is_native, period_s):
    connections = neighbours(count)
    assert judge(connections, wakes_every_s, period_s, connections if is_native else ()) == {(False, False)}


@PERIODS
@pytest.mark.parametrize("count", [2, 16])
def test_they_do_not_fill_the_gaps_between_a_trackers_bursts(count, period_s):
    assert judge(neighbours(count) | {1: messages(60_000, 15)}, NEVER_S, period_s) == {(False, False)}


@PERIODS
@pytest.mark.parametrize("every_s", [0.1, 1, 2, 5, 20])
@pytest.mark.parametrize("delay_s", [0.0, 0.04])
def test_a_main_threads_smallest_requests_are_work(every_s, delay_s, period_s):
    requests = {1: messages(2, every_s, first_s=0.3 + delay_s)}
    assert judge(neighbours(2) | requests, every_s, period_s, native=neighbours(2)) == {(True, False)}


@pytest.mark.parametrize(("size", "every_s"), [(400, 1), (100, 5)])
def test_so_are_its_requests_through_a_native_library(size, every_s):
    assert judge({1: messages(size, every_s)}, every_s, native={1}) == {(True, False)}


@PERIODS
@pytest.mark.parametrize(("threads", "size", "every_s"), [(1, 2000, 1), (8, 300, 1), (16, 300, 2), (64, 200, 8)])
def test_a_pools_requests_and_a_slow_download_stay_steady(threads, size, every_s, period_s):
    pool = {index: messages(size, every_s, first_s=index * every_s / threads) for index in range(threads)}
    assert judge(neighbours(2) | pool, NEVER_S, period_s) == {(False, True)}


def test_only_a_socket_of_native_code_is_native():
    with socket.socket() as pythons, socket.socket() as nccls:
        nccls.set_inheritable(True)
        native = find_native_sockets(os.getpid())
        assert os.fstat(nccls.fileno()).st_ino in native
        assert os.fstat(pythons.fileno()).st_ino not in native


FORKS_A_WORKER = """
import os, signal, socket, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
def connect():
    return socket.create_connection(("127.0.0.1", int(sys.argv[1])))
ranks = connect()
if os.fork():
    os.wait()
else:
    own = connect()
    print(os.getpid(), flush=True)
    while True:
        signal.sigwait([signal.SIGUSR1])
"""


@pytest.mark.parametrize("is_inherited", [False, True])
def test_a_worker_that_wakes_up_works_only_on_its_own_connection(monkeypatch, is_inherited):
    monkeypatch.setattr(stalls_module, "is_loader_worker", lambda _pid: True)
    monkeypatch.setattr(WorkerRecord, "flags", Flag.IN_LOADER)
    sampler = Sampler()
    stalls = Stalls(sampler)
    with socket.create_server(("127.0.0.1", 0)) as server:
        command = [sys.executable, "-c", FORKS_A_WORKER, str(server.getsockname()[1])]
        with (
            subprocess.Popen(command, stdout=subprocess.PIPE) as rank,
            server.accept()[0] as ranks,
            server.accept()[0] as own,
        ):
            pid = int(rank.stdout.readline())
            worker = WorkerRecord(0, rank.pid)
            try:
                # Whatever the worker's start has done is forgotten after half a minute.
                for now in range(1, 45):
                    (ranks if is_inherited else own).sendall(bytes(500))
                    sleeps = count_sleeps(pid)
                    os.kill(pid, signal.SIGUSR1)
                    until("it sleeps again", lambda sleeps=sleeps: count_sleeps(pid) > sleeps)
                    stalls.update(worker, sampler.read(worker, (), now, in_full=True), 0.0)
            finally:
                os.kill(pid, signal.SIGKILL)
    assert stalls.works(0) is not is_inherited
