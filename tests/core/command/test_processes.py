"""A host tells its command's processes from those of the jobs below it."""

import os
import signal
import subprocess

import pytest

from zrun.core import interpreters
from zrun.core.command import processes


@pytest.mark.parametrize("is_apart", [False, True])
def test_a_takeover_process_is_no_part_of_the_command(monkeypatch, tmp_path, is_apart):
    monkeypatch.setattr(interpreters, "is_installed_apart", lambda _: is_apart)
    command = [*interpreters.own_command("zrun.cli.takeover"), tmp_path / "request"]
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as stage, subprocess.Popen(command) as takeover:
        try:
            takeover.send_signal(signal.SIGSTOP)
            os.waitpid(takeover.pid, os.WUNTRACED)  # by then, /proc has its arguments
            of_command = set(processes._outside_jobs(os.getpid()))
        finally:
            takeover.kill()
    assert (takeover.pid in of_command, stage.pid in of_command) == (False, True)
