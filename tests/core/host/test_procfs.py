"""The /proc/PID/stat parser, checked against system calls and psutil."""

import os
import subprocess

import psutil
import pytest

from zrun.core.host.procfs import TICKS_S, read_all_stats, read_start_time, read_stat


def test_the_status_of_the_current_process_is_read():
    stat = read_stat()
    assert (stat.pid, stat.ppid, stat.session, stat.alive) == (os.getpid(), os.getppid(), os.getsid(0), True)
    assert psutil.boot_time() + read_start_time() / TICKS_S == pytest.approx(psutil.Process().create_time(), abs=2)


def test_a_zombie_whose_name_has_parentheses_and_invalid_utf8(tmp_path):
    program = tmp_path / os.fsdecode(b"a) R (\xff")
    program.symlink_to("/bin/sh")
    with subprocess.Popen([program, "-c", "exit 7"]) as child:
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        (stat,) = [stat for stat in read_all_stats() if stat.pid == child.pid]
        assert (stat.state, stat.alive, os.waitstatus_to_exitcode(stat.exit_status)) == ("Z", False, 7)
    assert read_stat(child.pid) is None
    assert read_start_time(child.pid) == 0
