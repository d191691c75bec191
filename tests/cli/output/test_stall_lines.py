"""What the console, `zrun status` and the verdict say of a stall, and what else happens during one."""

import re

import pytest
from tests.decisions.playbook import After, asks, ended, heard, raised
from tests.support.cli.views import as_json
from tests.support.decisions.hangs import F, row
from tests.support.decisions.stalls import NEVER, StallingJob

from zrun.cli.commands.inspecting.status import describe_status
from zrun.cli.launcher.follow import Viewer
from zrun.cli.output.verdict import format_verdict
from zrun.client.lookup import Target
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Phase
from zrun.decisions.advice.table import advise
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.nodes import LiveNode
from zrun.decisions.views.stall import stall_view, start_finding
from zrun.decisions.views.status import job_view, verdict_view
from zrun.wire.order import End


def stalled(kind, phase=Phase.SAVE):
    job = StallingJob().train(600.0)
    job.stall(kind, phase, lasts_s=55.0, goes_on=False)
    return job


def status_of(job, rows=()):
    status = job_view(job.job, job.play.now, {"a": LiveNode(rows=rows)})
    status["stall"] = stall_view(job.job, job.detector.pause, {1: "train.py:7"}, job.play.now, 1e9)
    return decode_status(as_json(status))


@pytest.mark.parametrize(
    ("kind", "words", "ends_in_s"),
    [
        ("idle", "suspected hang: rank 1 stalled at train.py:7 at phase save", 546),
        ("busy", "rank 1 is busy at train.py:7", 1746),
    ],
)
def test_the_console_and_the_status_give_the_same_deadline(capsys, kind, words, ends_in_s):
    job = stalled(kind)
    status = status_of(job)
    assert status["stall"]["ends_in_s"] == pytest.approx(ends_in_s, abs=2)
    viewer = Viewer(Target(job.job.job, "", None), owns_job=True)
    for _ in range(2):
        viewer._show(status, job.play.now)
    console = " ".join(capsys.readouterr().err.split())
    [deadline] = re.findall(r"zrun restarts the job at \d\d:\d\d:\d\d", console)
    assert re.search(words, console)
    assert (f"`zrun restart {job.job.job}`" in console) == (kind == "idle")
    assert deadline in "\n".join(describe_status(status))


def test_the_status_says_for_whom_a_rank_waits_on_its_gpu():
    status = status_of(stalled("idle"), [row(0, 55.0, F.DEVICE_STALLED), row(1, 55.0)])
    assert [rank["waits_for"] for rank in status["nodes"][0]["ranks"]] == [[1], []]
    assert any("waiting" in line and "rank 1, on its GPU" in line for line in describe_status(status))


@pytest.mark.parametrize(("phase", "word"), [(Phase.DONE, "exiting"), (Phase.STEP, "ok")])
def test_the_status_shows_the_line_of_a_rank_that_outlives_its_script(phase, word):
    job = StallingJob().train(600.0)
    warning = "the script has finished, but its exit is idle: rank 0 at train.py:26"
    node = LiveNode(rows=[row(0, 0.1, phase=phase)], warnings=[warning])
    text = "\n".join(describe_status(decode_status(as_json(job_view(job.job, job.play.now, {"a": node})))))
    assert re.search(rf"0 +a +{word} ", text)
    assert (warning in text) is (phase is Phase.DONE)


def test_a_job_that_is_stopped_during_a_stall_has_it_in_its_verdict():
    job = stalled("first-collective", Phase.SETUP)
    job.play.given(asks("stop"), After(1.0), heard("a", "idle", 1), After(600.0))
    verdict = "\n".join(format_verdict(decode_status(as_json(verdict_view(job.job))), "/run"))
    assert job.job.has_ended
    assert re.search(r"stalled +suspected hang: the ranks have not connected: ranks 0-1 stalled in all_reduce", verdict)


def test_a_stop_waits_for_a_pause_that_its_phase_allows():
    job = stalled("idle")
    job.play.given(asks("stop"), After(60.0))
    assert job.job.pending_stop.how is End.SAVE


def test_a_pause_that_its_phase_allows_is_not_blamed_for_another_ranks_error():
    job = stalled("idle")
    job.play.given(ended("a", 1, raised(0), Failure(1, "a", FailureKind.ENDED_BY_US, 2.0)))
    assert (job.job.incidents[-1].fault, job.job.incidents[-1].verdict.rank) == ("crash", 0)


@pytest.mark.parametrize("kind", ["first-collective", "unconnected"])
def test_ranks_that_do_not_connect_get_the_checks_of_their_links_and_no_advice_to_raise_a_timeout(kind):
    job = StallingJob()
    outcome = job.stall(kind, Phase.SETUP)
    assert outcome.named_s <= 60
    assert "the ranks have not connected" in outcome.lines[0]
    assert "NCCL_P2P_DISABLE=1" in outcome.lines[0]
    advice = advise(job.job, job.job.incidents[-1], recurs=True)
    assert "NCCL_P2P_DISABLE=1" in advice
    assert "raise" not in advice


@pytest.mark.parametrize(
    ("kind", "words", "ended_s"),
    [
        ("idle-absentee", "rank 1 stalled .* rank 0, to create a process group", 1800),
        ("busy-absentee", "rank 1 is busy", NEVER),
    ],
)
def test_a_rank_that_has_not_come_to_a_new_group_is_named_and_no_link_is_blamed(kind, words, ended_s):
    outcome = StallingJob().stall(kind, Phase.SETUP)
    assert re.search(words, outcome.lines[0], re.DOTALL)
    assert outcome.ended_s == pytest.approx(ended_s, abs=2)
    assert not any("NCCL" in line or "no rank waits" in line for line in outcome.lines)


def test_an_idle_start_is_a_finding_until_it_goes_on():
    job = StallingJob(ranks=1)
    job.stall("idle", Phase.SETUP, lasts_s=55.0, goes_on=False)
    finding = start_finding(job.detector.active_suspicion, {0: "train.py:7"}, "a-01")
    assert "`zrun stacks a-01`" in finding.hint
    assert (finding.code, finding.over, finding.evidence) == ("start-stalled", False, {"ranks": [0]})
    assert finding.text == "before the first step, rank 0 has been idle for 45 s at train.py:7"
    assert start_finding(job.train(10.0).detector.active_suspicion, {}, "a-01").over
    assert start_finding(stalled("idle").detector.active_suspicion, {1: "train.py:7"}, "a-01").over


def test_ranks_that_try_to_connect_are_no_idle_start():
    job = StallingJob()
    job.stall("unconnected", Phase.SETUP, lasts_s=55.0, goes_on=False)
    assert start_finding(job.detector.active_suspicion, {0: "train.py:7"}, "a-01").over


@pytest.mark.parametrize("kind", ["first-collective", "unconnected"])
def test_ranks_that_have_passed_other_numbers_get_those_and_no_checks_of_their_links(kind):
    job = StallingJob()
    job.group_arguments = {1: "rank=0 in place of 1"}
    console = " ".join(job.stall(kind, Phase.SETUP).lines[0].split())
    for text in (console, advise(job.job, job.job.incidents[-1], recurs=True)):
        assert "rank 1 passed rank=0 in place of 1" in text
        assert "NCCL" not in text
