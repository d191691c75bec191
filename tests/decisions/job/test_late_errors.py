"""zrun keeps a restart from starting over only after the script's own error, and only if nobody has asked for it."""

import pytest
from tests.decisions.playbook import After, asks, fails, goes_on, heard, killed, raised, running, spec_of

from zrun.decisions.events import ProtectionReported, RiskReported
from zrun.decisions.transitions import Stage
from zrun.decisions.views.status import verdict_view
from zrun.spec.job import Restart, Rule
from zrun.wire.report import Protection
from zrun.wire.risks import ResumeRisk

LATE = {"step": 60, "after_step": 60, "idle_after_step": 60}
BUG = raised(0, "KeyError", **LATE)


def restart_after(*failures, **restart):
    return fails(running(spec_of(restart=Restart(**restart))), 1, *failures, step=60).given(After(5.0))


def plan_of(play):
    return play.job.nodes["a"].order.run


@pytest.mark.parametrize(
    ("failure", "is_late"),
    [
        (BUG, True),
        (raised(0, "ConnectionRefusedError", outage="server", **LATE), True),
        (raised(0, "KeyError", step=61), False),
        (raised(0, "OSError", outage="storage", **LATE), False),
        (raised(0, "RuntimeError", message="CUDA error: an illegal memory access was encountered", **LATE), False),
        (raised(0, "torch.OutOfMemoryError", message="CUDA out of memory. Tried to allocate 2 GiB", **LATE), False),
        (raised(0, "KeyError", collective="barrier #7", **LATE), True),
        (raised(0, "RuntimeError", message="[gloo/tcp/pair.cc:537] Connection closed by peer", **LATE), False),
        (raised(0, "torch.distributed.DistBackendError", message="NCCL error: unhandled system error", **LATE), False),
        (raised(0, "KeyError", own_error={"where": "zrun.state:1", "switch": None}, **LATE), False),
        (killed(0), False),
    ],
)
def test_only_the_scripts_own_error_is_late(failure, is_late):
    plan = plan_of(restart_after(failure))
    assert (plan.attempt, plan.late_error) == (2, (1, 60) if is_late else None)


@pytest.mark.parametrize(
    ("restart", "is_late"),
    [
        ({"max_restarts": 1}, False),
        ({"policy": "on-failure"}, False),
        ({"policy": "on-failure", "rules": [Rule(do="restart", regex="KeyError")]}, False),
        ({"policy": "on-failure", "rules": [Rule(do="restart", regex="ValueError")]}, True),
        ({"policy": "on-failure", "args": ["--resume"]}, True),
    ],
)
def test_a_job_that_asks_for_restarts_gets_them(restart, is_late):
    assert (plan_of(restart_after(BUG, **restart)).late_error is not None) == is_late


def test_a_training_that_zrun_saves_is_restarted():
    play = running().given(ProtectionReported(1, Protection(saver="zrun")))
    assert plan_of(fails(play, 1, BUG, step=60).given(After(5.0))).late_error is None


def test_the_error_holds_until_a_restart_has_resumed():
    play = restart_after(BUG).given(heard("a", "running", 2))
    assert plan_of(fails(play, 2, killed(0, step=3), step=2).given(After(30.0))).late_error == (1, 60)
    goes_on(play, 3, resumed=60)
    assert plan_of(fails(play, 3, killed(0), step=60).given(After(30.0))).late_error is None


def test_the_verdict_has_the_scripts_error_and_a_resume_starts_over():
    risk = ResumeRisk("training-repeated", "a restart does not load the weights", "run `zrun resume`")
    play = goes_on(restart_after(BUG), 2).given(RiskReported(2, risk), heard("a", "idle", 2), After(5.0))
    verdict = verdict_view(play.job)
    assert (play.job.stage, verdict["incident"], verdict["resume_risks"]) == (Stage.FAILED, 1, [])
    assert "KeyError" in verdict["reason"]
    assert "not retried: a restart does not load the weights" in verdict["reason"]

    plan = plan_of(play.given(asks("resume"), heard("a", "idle", 2)))
    assert (plan.attempt, plan.late_error) == (3, None)


@pytest.mark.parametrize(
    ("code", "is_undone"), [("training-repeated", True), ("edited-training", True), ("weights-not-restored", False)]
)
def test_only_a_restart_that_is_ended_for_damage_is_undone(code, is_undone):
    play = goes_on(restart_after(BUG), 2).given(RiskReported(2, ResumeRisk(code, "it would do damage")))
    order = play.job.nodes["a"].order
    assert (order.ending is not None, order.undo) == (True, is_undone)
    order = play.given(heard("a", "idle", 2), After(5.0)).job.nodes["a"].order
    assert (order.release, order.undo) == (True, is_undone)


@pytest.mark.parametrize(
    ("command", "resumed", "is_undone"), [("stop", None, True), ("stop", 60, False), ("restart", None, False)]
)
def test_a_stop_undoes_a_restart_that_is_undecided(command, resumed, is_undone):
    play = restart_after(BUG).given(heard("a", "running", 2))
    if resumed:
        goes_on(play, 2, resumed=resumed)
    assert play.given(asks(command)).job.nodes["a"].order.undo_unless_resumed == is_undone


def test_the_verdict_of_a_stop_names_the_files_that_are_back():
    play = restart_after(BUG).given(heard("a", "running", 2), asks("stop"))
    play.given(RiskReported(2, ResumeRisk("files-put-back", "results.json is back")), heard("a", "idle", 2))
    assert play.job.stage is Stage.STOPPED
    assert play.job.reason.endswith("; results.json is back")


@pytest.mark.parametrize(("failure", "codes"), [(raised(0, "ImportError"), ["files-not-put-back"]), (killed(0), [])])
def test_the_files_of_a_failed_restart_are_named_only_if_the_job_ends_there(failure, codes):
    rules = [Rule(do="fail", regex="ImportError")]
    play = restart_after(BUG, policy="on-failure", rules=rules).given(heard("a", "running", 2))
    play.given(RiskReported(2, ResumeRisk("files-changed-so-far", "results.json was replaced")))
    fails(play, 2, failure, step=0).given(After(30.0))
    assert (play.job.stage is Stage.FAILED) == bool(codes)
    assert [risk.code for risk in play.job.resume_risks] == codes


@pytest.mark.parametrize("is_known_at_once", [False, True])
def test_a_resume_from_a_download_is_not_said_to_begin_at_step_one(is_known_at_once):
    loaded = ProtectionReported(2, Protection(has_loaded=True))
    play = restart_after(BUG)
    if is_known_at_once:
        play.given(loaded)
    goes_on(play, 2, resumed=None)
    if not is_known_at_once:
        play.given(loaded)
    assert play.job.reason.startswith("attempt 2 resumed at an unknown step")


@pytest.mark.parametrize("command", ["restart", "relaunched"])
def test_a_requested_attempt_may_start_over(command):
    play = goes_on(restart_after(BUG), 2).given(asks(command))
    plan = plan_of(fails(play, 2, killed(0, step=3), step=2).given(After(30.0)))
    assert (plan.attempt, plan.late_error) == (3, None)
    assert [attempt.requested_attempt for attempt in play.job.attempts] == [1, 1, 3]
