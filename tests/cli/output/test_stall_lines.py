"""What the console, `zrun status` and the verdict say of a stall, and what else happens during one."""

import re

import pytest
from tests.decisions.playbook import After, asks, ended, heard, raised
from tests.support.cli.views import as_json
from tests.support.decisions.hangs import F, row
from tests.support.decisions.stalls import StallingJob

from zrun.cli.commands.inspecting.status import describe_status
from zrun.cli.launcher.follow import Viewer
from zrun.cli.output.verdict import format_verdict
from zrun.client.lookup import Target
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Phase
from zrun.decisions.advice.table import advise
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.nodes import LiveNode
from zrun.decisions.views.stall import stall_view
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
    [("idle", "suspected: .*rank 1 missing .*train.py:7.*; it is idle", 546), ("busy", r"rank 1 is busy .*py:7", 1746)],
)
def test_the_console_and_the_status_give_the_same_deadline(capsys, kind, words, ends_in_s):
    job = stalled(kind)
    status = status_of(job)
    assert status["stall"]["ends_in_s"] == pytest.approx(ends_in_s, abs=2)
    viewer = Viewer(Target(job.job.job, "", None), owns_job=True)
    for _ in range(2):
        viewer._show(status, job.play.now)
    console = " ".join(capsys.readouterr().err.split())
    [deadline] = re.findall(r"zrun ends the attempt at \d\d:\d\d:\d\d", console)
    assert re.search(words, console)
    assert deadline in "\n".join(describe_status(status))


def test_the_status_says_for_whom_a_rank_waits_on_its_gpu():
    status = status_of(stalled("idle"), [row(0, 55.0, F.DEVICE_STALLED), row(1, 55.0)])
    assert [rank["waits_for"] for rank in status["nodes"][0]["ranks"]] == [[1], []]
    assert any("waiting" in line and "rank 1, on its GPU" in line for line in describe_status(status))


def test_a_job_that_is_stopped_during_a_stall_has_it_in_its_verdict():
    job = stalled("first-collective", Phase.SETUP)
    job.play.given(asks("stop"), After(1.0), heard("a", "idle", 1), After(600.0))
    verdict = "\n".join(format_verdict(decode_status(as_json(verdict_view(job.job))), "/run"))
    assert job.job.has_ended
    assert re.search(r"stalled .*all_reduce #1", verdict)


def test_a_stop_waits_for_a_pause_that_its_phase_allows():
    job = stalled("idle")
    job.play.given(asks("stop"), After(60.0))
    assert job.job.pending_stop.how is End.SAVE


def test_a_pause_that_its_phase_allows_is_not_blamed_for_another_ranks_error():
    job = stalled("idle")
    job.play.given(ended("a", 1, raised(0), Failure(1, "a", FailureKind.ENDED_BY_US, 2.0)))
    assert (job.job.incidents[-1].fault, job.job.incidents[-1].verdict.rank) == ("crash", 0)


def test_a_stall_in_the_first_collective_gets_no_advice_to_raise_a_timeout():
    job = StallingJob()
    job.stall("first-collective", Phase.SETUP)
    advice = advise(job.job, job.job.incidents[-1], recurs=True)
    assert "NCCL" in advice
    assert "raise" not in advice
