"""What a job says and does before and after its ranks end a restart that would spoil the training."""

import re

import pytest
from tests.decisions.playbook import After, asks, fails, heard, killed, running

from zrun.cli.output.resume_notice import _kind_of
from zrun.cli.output.verdict import format_verdict
from zrun.coordinator.embedded import launch_commands
from zrun.core.diagnosis.risks import FILES_EDITED, SPOILING_RESTART
from zrun.decisions.events import ProtectionReported, RiskReported, ScriptSaved
from zrun.decisions.job.recovery.restart_policy import forbids_restarts
from zrun.decisions.transitions import Stage
from zrun.decisions.views.resuming import resume_point_view
from zrun.decisions.views.status import verdict_view
from zrun.wire.report import Protection, ScriptSave
from zrun.wire.risks import ResumeRisk


def restarted():
    return fails(running(), 1, killed(0), step=50).given(After(5.0))


@pytest.mark.parametrize("code", sorted(SPOILING_RESTART))
def test_the_verdict_has_the_fault_the_reason_and_the_command(code):
    risk = ResumeRisk(code, "it would do damage", "run `zrun resume job`")
    play = restarted().given(heard("a", "running", 2), RiskReported(2, risk))
    assert play.job.nodes["a"].order.undo
    verdict = verdict_view(play.given(heard("a", "idle", 2), After(5.0)).job)
    assert (play.job.stage, verdict["incident"], verdict["resume_risks"]) == (Stage.FAILED, 1, [])
    assert verdict["reason"].startswith(f"{play.job.incidents[0].headline}: not retried: it would do damage")
    assert "zrun resume" in verdict["hint"]


@pytest.mark.parametrize("reason", ["", "a restart would lose ema"])
def test_zrun_gives_up_no_healthy_attempt_for_a_restart_that_would_be_ended(reason):
    play = running().given(ProtectionReported(1, Protection(saver="zrun", stop_reason=reason)))
    assert forbids_restarts(play.job) == bool(reason)


def test_the_notice_about_resuming_announces_the_stop():
    def notice(reason):
        play.given(ProtectionReported(1, Protection(saver="zrun", stop_reason=reason)))
        return resume_point_view(play.job, 40)

    play = running()
    before, after = notice(""), notice("a restart would lose ema")
    assert (
        after["text"] == f"stop, because a restart would lose ema. `zrun resume {play.job.job}` would {before['text']}"
    )
    assert _kind_of(before) != _kind_of(after), "the console would not print it"
    assert notice("") == before


@pytest.mark.parametrize("request_", [{}, {"unasked": True}])
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_the_ranks_learn_whether_the_user_has_asked_for_a_resume(request_, is_interrupted):
    play = running().given(asks("preempt", 60.0))
    if not is_interrupted:
        play.given(heard("a", "idle", 1), After(5.0))
    for command in launch_commands(
        play.job, request_ | {"relaunched": is_interrupted}, changed=False, just_finished=False
    ):
        play.given(command)
    plan = play.given(heard("a", "idle", 1), After(5.0)).job.nodes["a"].order.run
    assert (plan.attempt, "training-state-lost" in plan.fatal_risks) == (2, bool(request_))


def test_the_stop_for_an_export_is_announced_and_the_verdict_knows_that_a_resume_loads_it():
    export = ScriptSave(40, "/out/last.pt", resumable=False, is_export=True, lacks="the optimizer's state")
    play = running().given(ScriptSaved(1, export), ProtectionReported(1, Protection(stop_reason="it has no state")))
    assert resume_point_view(play.job, 0)["text"].startswith("stop, because it has no state")

    risk = ResumeRisk("optimizer-reset", "it has lost its optimizer")
    fails(play, 1, killed(0), step=50).given(After(5.0), heard("a", "running", 2), RiskReported(2, risk))
    point = resume_point_view(play.given(heard("a", "idle", 2), After(5.0)).job)
    assert (point["source"], point["step"], point["missing"]) == ("script", 40, ["the optimizer's state"])


@pytest.mark.parametrize("code", sorted(SPOILING_RESTART | {FILES_EDITED}))
def test_the_verdict_begins_with_the_fault_and_the_reason_and_lists_one_fault(code):
    play = restarted().given(heard("a", "running", 2), RiskReported(2, ResumeRisk(code, "it would do damage")))
    lines = format_verdict(verdict_view(play.given(heard("a", "idle", 2), After(5.0)).job), "/runs/job")
    assert "FAILED: rank 0" in lines[0]
    assert "SIGKILL" in lines[0]
    assert lines[1].startswith("  decided   not retried: it would do damage")
    assert re.findall(r"attempt \d: (\w+)", "\n".join(lines)) == ["fault", "refused"]
