"""A job on two agents, which trains only as far as the test allows."""

import os
import signal
import time

from tests.e2e.conftest import SCRIPTS

GATED = str(SCRIPTS / "gated.py")


def count(job, name):
    path = job.folder / name
    return path.stat().st_size if path.exists() else 0


def train(job, steps):
    target = count(job, "steps") + steps
    job.until(f"step {target}", lambda: count(job, "steps") >= target)


def start(job):
    assert job.run("-d") == 0, job.story()
    train(job, 25)
    return job


def pause(job, pids, seconds):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    train(job, 20)
