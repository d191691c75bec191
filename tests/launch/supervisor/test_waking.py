"""One of zrun's processes that is stopped on its own is continued."""

import os
import signal
import subprocess

import pytest
from tests.e2e.conftest import until

from zrun.core.host.procfs import Proc, read_start_time, read_stat
from zrun.launch.supervisor import waking


@pytest.fixture
def stopped():
    with subprocess.Popen(["sleep", "600"]) as process:
        os.kill(process.pid, signal.SIGSTOP)
        until("the stop", lambda: read_stat(process.pid).state == "T", 20)
        yield Proc(process.pid, read_start_time(process.pid))
        process.kill()


def test_a_process_that_is_stopped_for_a_minute_is_continued(stopped):
    waker = waking.Waker()
    assert [now for now in range(61) if waker.look([stopped], now)] == [60]
    assert read_stat(stopped.pid).state != "T"


def test_the_time_in_which_the_whole_job_was_suspended_does_not_count(stopped):
    waker = waking.Waker()
    assert [now for now in (0, 5, 3600, 3605) if waker.look([stopped], now)] == []
    assert read_stat(stopped.pid).state == "T"
