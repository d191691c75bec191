"""The supervisor never signals a process that has reused a pid."""

import select
import signal
import subprocess

from zrun.core.host import syscalls
from zrun.core.host.procfs import read_start_time
from zrun.launch.supervisor import process


def test_a_later_process_with_the_pid_of_an_earlier_one_gets_no_signal() -> None:
    with subprocess.Popen(["sleep", "300"]) as other:
        started = read_start_time(other.pid)
        syscalls.send(other.pid, signal.SIGKILL, started - 1)
        assert read_start_time(other.pid) == started
        assert other.poll() is None
        syscalls.send(other.pid, signal.SIGKILL, started)
        assert other.wait(10) == -signal.SIGKILL


def test_a_session_is_ended_also_after_its_leader_but_not_one_that_got_the_same_number() -> None:
    script = "sleep 300 & echo started; exec sleep 301 >/dev/null"
    with subprocess.Popen(["bash", "-c", script], start_new_session=True, stdout=subprocess.PIPE) as leader:
        assert leader.stdout is not None
        leader.stdout.readline()
        member = leader.stdout  # only the member holds the pipe, so its exit is the end of the file
        started = read_start_time(leader.pid)
        process.kill_session(leader.pid, started - 1)
        assert not select.select([member], [], [], 0)[0]
        assert leader.poll() is None
        leader.kill()
        leader.wait(10)
        process.kill_session(leader.pid, started)
        assert select.select([member], [], [], 10)[0], "the member of the session lives on"
