"""A killed rank is reported before its pidfd becomes readable, and only once."""

import os
import selectors
import signal
import subprocess

import pytest

from zrun.agent.host import kernel_tables
from zrun.agent.shim.child_watch import ChildWatch
from zrun.core.host import procfs


@pytest.mark.skipif(not kernel_tables.reports_exit_status(), reason="this kernel does not show exit statuses")
@pytest.mark.parametrize(
    ("number", "reported"), [(signal.SIGKILL, ["SIGKILL"]), (signal.SIGTERM, ["SIGTERM"]), (signal.SIGSTOP, [])]
)
def test_only_a_death_by_a_signal_is_reported_early(number, reported):
    messages = []
    with selectors.DefaultSelector() as selector, subprocess.Popen(["sleep", "300"]) as rank:
        watch = ChildWatch(selector, messages.append, lambda _: None)
        proc = procfs.read_stat(rank.pid).proc
        try:
            watch.add_rank(3, proc)
            watch.report_killed()
            rank.send_signal(number)
            os.waitid(os.P_PID, rank.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
            watch.report_killed()
            watch.report_killed()
            assert [one["signal"] for one in messages if one["said"] == "rank-exited"] == reported
        finally:
            rank.kill()
            watch.give_up([proc])


@pytest.mark.skipif(not kernel_tables.reports_exit_status(), reason="this kernel does not show exit statuses")
def test_a_member_of_the_scripts_groups_is_reported_once_and_never_signalled():
    messages = []
    with selectors.DefaultSelector() as selector, subprocess.Popen(["sleep", "300"]) as member:
        watch = ChildWatch(selector, messages.append, lambda _: None)
        for rank in (0, 1):
            watch.add_rank(rank, procfs.read_stat(member.pid).proc, is_member=True)
        watch.signal([0, 1], signal.SIGTERM)
        member.kill()
        assert watch.pids == []

        os.waitid(os.P_PID, member.pid, os.WEXITED | os.WNOWAIT)
        watch.report_killed()
        assert not selector.get_map()
    (message,) = messages
    assert (message["name"], message["signal"], message["parent"]) == ("member", "SIGKILL", os.getpid())
