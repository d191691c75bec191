"""The tracer of a real process is named, and announced once."""

import ctypes
import os
import signal
import subprocess

import pytest
from tests.e2e.conftest import until

from zrun.agent.monitor.process_sample import ProcessSample
from zrun.agent.monitor.sampler import Totals
from zrun.agent.monitor.tracers import TracerNotices, describe_tracer
from zrun.core.host import procfs

SEIZE, INTERRUPT = 0x4206, 0x4207


def test_the_tracer_is_named():
    libc = ctypes.CDLL(None)
    with subprocess.Popen(["sleep", "600"]) as rank:
        try:
            assert describe_tracer(rank.pid) == "a debugger or profiler"
            if libc.ptrace(SEIZE, rank.pid, None, None) or libc.ptrace(INTERRUPT, rank.pid, None, None):
                pytest.skip("ptrace is not allowed")
            until("it is held", lambda: procfs.read_stat(rank.pid).state == "t")
            assert describe_tracer(rank.pid).endswith(f" (pid {os.getpid()})")
        finally:
            os.kill(rank.pid, signal.SIGKILL)
            until("it has ended", lambda: procfs.read_stat(rank.pid).state == "Z")


def test_a_tracer_is_announced_once_and_not_for_a_moment():
    warnings = []
    notices = TracerNotices(warnings.append)
    for stopped_s, count in [(0.1, 0), (0.6, 1), (0.0, 1), (5.0, 1)]:
        notices.update({1: ProcessSample(Totals(at=0.0), "t", stopped_s, "gdb (pid 7)")})
        assert len(warnings) == count
    assert warnings[0].startswith("gdb (pid 7) has paused rank 1")
