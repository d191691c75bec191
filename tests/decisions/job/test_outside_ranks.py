"""A job whose process group has ranks outside it restarts only on request, and its script is passed no checkpoint."""

import pytest
from tests.decisions.playbook import After, Playbook, ended, fails, heard, raised, spec_of, submitted

from zrun.decisions.events import Command, RiskReported
from zrun.decisions.transitions import Stage
from zrun.decisions.views.status import verdict_view
from zrun.spec.job import Checkpoint, Restart, Rule, spec_from_dict, spec_to_dict
from zrun.spec.load import load_job
from zrun.spec.write import to_yaml
from zrun.wire.risks import ResumeRisk

RISK = RiskReported(1, ResumeRisk("outside-ranks", "some ranks belong to no node"))


def after_fault(*events, **fields):
    play = Playbook(spec_of(**fields))
    play.given(submitted(play.spec), heard("a"), heard("a", "running", 1, step=5), *events)
    assert not play.job.has_ended
    play.given(ended("a", 1, raised(1, "RuntimeError", step=6)), heard("a", "failed", 1), After(2.0))
    return play.given(heard("a", "idle", 1), After(5.0))


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"checkpoint": Checkpoint(strict=True)},
        {"restart": Restart(policy="on-failure", args=["--resume"])},
        {"restart": Restart(policy="on-failure", rules=[Rule(do="restart", exit_code=7)])},
    ],
)
def test_it_is_not_restarted_unasked(fields):
    job = after_fault(RISK, **fields).job
    assert (job.stage, job.attempt) == (Stage.FAILED, 1)
    assert "ranks that belong to no node of this job" in job.reason
    assert verdict_view(job)["hint"] == "start the script again on every machine, with its own option to resume"


@pytest.mark.parametrize(
    "restart",
    [
        Restart(policy="on-failure"),
        Restart(max_restarts=2),
        Restart(policy="on-failure", rules=[Rule(do="restart", regex="RuntimeError")]),
    ],
)
def test_a_restart_on_request_is_told_to_pass_no_checkpoint(restart):
    plan = after_fault(RISK, restart=restart).job.nodes["a"].order.run
    assert (plan.attempt, plan.has_outside_ranks) == (2, True)


def test_a_restart_on_request_does_not_depend_on_what_this_machine_has_seen():
    """The workers of a part of a group are not watched, so their death looks like an error before the first step."""
    play = Playbook(spec_of(restart=Restart(max_restarts=1)))
    play.given(submitted(play.spec), heard("a"), heard("a", "running", 1), RISK)
    failures = [raised(rank, "ProcessExitedException", step=None, phase="setup") for rank in (0, 1)]
    assert fails(play, 1, *failures).given(After(5.0)).job.attempt == 2


def test_a_resume_is_told_to_pass_no_checkpoint_either():
    plan = after_fault(RISK).given(Command("resume"), heard("a", "idle", 1)).job.nodes["a"].order.run
    assert (plan.attempt, plan.has_outside_ranks) == (2, True)


def test_any_other_job_restarts():
    plan = after_fault().job.nodes["a"].order.run
    assert (plan.attempt, plan.has_outside_ranks) == (2, False)


@pytest.mark.parametrize(
    ("restart", "is_requested"),
    [
        ("{lease: 9s}", False),
        ("{policy: auto}", False),
        ("{args: --resume}", False),
        ("{rules: [{match: {exit_code: 3}, do: fail}]}", False),
        ("{policy: on-failure}", True),
        ("{max_restarts: 10}", True),
        ("{budgets: {crash: 9}}", True),
        ("{args: --resume, max_restarts: 10}", True),
        ("{args: --resume, policy: on-failure}", True),
    ],
)
def test_only_a_limit_or_the_policy_is_a_request_for_restarts(tmp_path, restart, is_requested):
    path = tmp_path / "job.yaml"
    path.write_text(f"name: a\nrun: train.py\nrestart: {restart}")
    spec = load_job(path)
    assert spec.restart.is_requested == is_requested
    assert spec_from_dict(spec_to_dict(spec)).restart == spec.restart
    path.write_text(to_yaml(spec))
    assert load_job(path).restart == spec.restart
