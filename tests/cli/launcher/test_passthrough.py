"""A signal at the job's end costs output, and the exit code, only if the console process is blocked."""

import os
import signal
from unittest.mock import patch

import pytest

from zrun.cli.launcher import passthrough
from zrun.core.errors import Exit
from zrun.launch.signal_queue import SignalQueue
from zrun.launch.streams.layout import Layout


@pytest.fixture
def start():
    """Call it in the test, so that the process inherits the captured streams."""
    with patch.dict(os.environ):
        yield lambda: passthrough.Passthrough(Layout([0], [0], [True]))


def finish_after_sigterm(streams):
    with SignalQueue({signal.SIGTERM}) as signals:
        signal.raise_signal(signal.SIGTERM)
        return streams.finish(Exit.DONE, signals)


def test_a_signal_after_success_keeps_the_exit_code_and_the_output(capfd, start, monkeypatch):
    monkeypatch.setattr(passthrough, "_LAST_WRITES_S", 60.0)  # this process is still starting
    streams = start()
    streams.say("the verdict")
    assert finish_after_sigterm(streams) == Exit.DONE
    assert capfd.readouterr().err == "the verdict\n"


def test_a_signal_ends_the_wait_for_blocked_output(capfd, start):
    streams = start()
    streams.serve_job("toy", os.getpid())
    streams._process.send_signal(signal.SIGSTOP)
    assert finish_after_sigterm(streams) == Exit.OWN_FAILURE
    assert "the console process was killed; see `zrun logs toy`" in capfd.readouterr().err
