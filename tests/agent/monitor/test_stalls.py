"""Whether a real process that makes no progress counts as working. The clock is virtual, and /proc is real."""

import signal
import subprocess
import sys

import pytest

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.process_sample import ProcessSample
from zrun.agent.monitor.sampler import Sampler, Totals
from zrun.agent.monitor.stalls import Stalls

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
            rank.stdout.read(1)
            sample.measure(worker, now, now, sampler, set())
            stalls.update(worker, sample.totals, 0.0)
            return stalls.works(0)

        try:
            assert not look(1.0)
            rank.send_signal(signal.SIGUSR1)
            assert look(16.0) is works
            stalls.update(worker, sample.totals, 16.0)
            assert not stalls.works(0), "work from before its last progress"
        finally:
            rank.kill()
