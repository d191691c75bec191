"""One predicate says whether a job asks for restarts, and every protection yields to it alike."""

import pytest
from msgspec import structs
from tests.decisions.playbook import (
    After,
    Playbook,
    ended,
    fails,
    heard,
    killed,
    raised,
    spec_of,
    submitted,
    suspects,
    verified,
)

from zrun.decisions.events import ProtectionReported, RiskReported
from zrun.decisions.job.recovery.appends import reason_not_to_repeat
from zrun.spec.job import spec_from_dict, spec_to_dict
from zrun.spec.load import load_job
from zrun.spec.write import to_yaml
from zrun.wire.report import Protection
from zrun.wire.risks import ResumeRisk

ROWS = ("/out/rows.csv",)


@pytest.fixture
def launch(tmp_path):
    def launch(restart):
        path = tmp_path / "job.yaml"
        path.write_text(f"name: a\nrun: train.py\nrestart: {restart}")
        spec = load_job(path)
        assert spec_from_dict(spec_to_dict(spec)).restart == spec.restart
        path.write_text(to_yaml(spec))
        assert load_job(path).restart == spec.restart

        play = Playbook(spec_of(restart=spec.restart))
        return play.given(submitted(play.spec), heard("a"), heard("a", "running", 1))

    return launch


def yields_on_appends(play):
    play.given(heard("a", "running", 1, appended=ROWS), ended("a", 1, raised(1, step=None, phase="setup")))
    play.given(heard("a", "failed", 1, appended=ROWS), After(2.0), heard("a", "idle", 1, appended=ROWS))
    return play.given(After(5.0)).job.attempt == 2


def yields_on_first_step_bug(play):
    failures = [raised(rank, step=1, batch=f"b{rank}") for rank in (0, 1)]
    return fails(play, 1, *failures).given(After(5.0)).job.attempt == 2


def yields_on_different_paths(play):
    mismatch = structs.replace(suspects(1, provable=True), kind="mismatched")
    play.given(ProtectionReported(1, Protection("", "plain")), verified(1, 30), mismatch)
    return play.given(After(10.0), heard("a", "idle", 1, step=30), After(1.0)).job.attempt == 2


def yields_on_outside_ranks(play):
    play.given(RiskReported(1, ResumeRisk("outside-ranks", "some ranks belong to no node")))
    return fails(play, 1, raised(1, step=6), step=5).given(After(5.0)).job.attempt == 2


def plan_after_late_error(play):
    failure = raised(0, step=60, after_step=60, idle_after_step=60)
    plan = fails(play, 1, failure, step=60).given(After(5.0)).job.nodes["a"].order.run
    assert plan.attempt == 2
    return plan


def yields_on_late_error(play):
    return plan_after_late_error(play).late_error is None


def yields_on_another_loss(play):
    return "training-reset" not in plan_after_late_error(play).fatal_risks


PROTECTIONS = [
    yields_on_appends,
    yields_on_first_step_bug,
    yields_on_different_paths,
    yields_on_outside_ranks,
    yields_on_late_error,
    yields_on_another_loss,
]


@pytest.mark.parametrize("yields", PROTECTIONS)
@pytest.mark.parametrize(
    ("restart", "asks"),
    [
        ("{lease: 9s}", False),
        ("{budgets: {oom: 1}}", False),
        ("{budgets: {oom: 2}}", False),
        ("{budgets: {oom: 1}, policy: auto}", False),
        ("{args: --resume}", False),
        ("{rules: [{match: {exit_code: 3}, do: fail}]}", False),
        ("{rules: [{match: {exit_code: 3}, do: restart}]}", False),
        ("{max_restarts: 1}", True),
        ("{max_restarts: 10, budgets: {oom: 1}}", True),
        ("{policy: on-failure}", True),
        ("{policy: on-failure, budgets: {oom: 1}}", True),
        ("{budgets: {CLASS: 5}}", True),
        ("{budgets: {CLASS: 9}, policy: auto}", True),
        ("{rules: [{match: {class: CLASS}, do: restart}]}", True),
    ],
)
def test_only_a_setting_for_this_fault_lifts_a_protection(launch, yields, restart, asks):
    fault = "hang" if yields is yields_on_different_paths else "crash"
    assert yields(launch(restart.replace("CLASS", fault))) == asks


@pytest.mark.parametrize("has_save", [False, True])
def test_restart_args_allow_appending_again_only_with_a_save_to_pass(launch, has_save):
    protection = Protection(loop="no-optimizer", has_save_to_pass=has_save)
    assert yields_on_appends(launch("{args: --resume}").given(ProtectionReported(1, protection))) == has_save


def test_a_save_to_pass_counts_only_until_a_later_attempt_has_spoilt_it(launch):
    play = launch("{args: --resume}").given(ProtectionReported(1, Protection(has_save_to_pass=True)))
    fails(play, 1, killed(0, step=None, phase="setup")).given(After(5.0), heard("a", "running", 2))
    play.job.latest_attempt.appended["a"] = ("loss.csv",)
    assert not reason_not_to_repeat(play.job, None)
    assert "loss.csv" in reason_not_to_repeat(play.given(ProtectionReported(2, Protection())).job, None)
