"""A finding has one wording in the console, the status and the verdict."""

from tests.decisions.playbook import heard, running

from zrun.cli.commands.inspecting.status import describe_status
from zrun.cli.output.notices import collect_notices
from zrun.cli.output.verdict import format_verdict
from zrun.core.ipc.time_account import SEES_READS, SEES_WAITS, Account
from zrun.decisions.events import FindingReported
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.nodes import LiveNode
from zrun.decisions.views.status import job_view
from zrun.wire.findings import Finding

TEXT = "ranks wait for data 88% of the time (train.py:31, num_workers=0)"
WAIT = FindingReported(1, Finding("slow", "waits-for-data", TEXT, hint="use workers"))


def status_of(play, sees=SEES_READS | SEES_WAITS, data_s=88.0):
    node = LiveNode(time_accounts={0: Account(sees, 500, 100.0, (data_s, 0, 0, 2, 0, 0, 0))})
    return decode_status(job_view(play.job, play.now, {"a": node}))


def test_a_finding_is_printed_shown_and_repeated_in_the_verdict():
    play = running().given(WAIT)
    assert list(collect_notices(status_of(play))) == [f"slow: {TEXT}\n  hint: use workers"]
    shown = describe_status(status_of(play))
    assert f"  slow: {TEXT}" in shown
    assert "  time: 88% waiting for data, 2% evaluation, 10% computing and the rest" in shown
    assert f"  slow      {TEXT}" in format_verdict(status_of(play.given(heard("a", "finished", 1))), "/run")


def test_a_withdrawn_finding_is_marked_as_past():
    status = status_of(running().given(WAIT, FindingReported(1, Finding("slow", "waits-for-data", "", over=True))))
    assert list(collect_notices(status)) == []
    assert f"  slow      earlier, {TEXT}" in format_verdict(status, "/run")


def test_a_wait_that_is_not_seen_gets_no_figure():
    shown = describe_status(status_of(running(), sees=SEES_WAITS, data_s=0.0))
    assert "  time: 2% evaluation, 98% computing and the rest (which includes any waiting for data)" in shown
