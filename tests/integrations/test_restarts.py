"""Real Trainer, Lightning and Accelerate trainings resume after a restart, also when the output directory changes."""

import json
from pathlib import Path

import pytest

pytestmark = [pytest.mark.extended, pytest.mark.disables_hooks]  # the last test counts them
SCRIPT = Path(__file__).parent / "scripts" / "restarts.py"
FIRST_STEP = {
    "transformers-unedited": 11,
    "transformers-exact": 11,
    "lightning-unedited": 9,
    "lightning-exact": 11,
    "accelerate-exact": 11,
}


@pytest.fixture(scope="module")
def job(make_job_once):
    run = f"{SCRIPT} {' '.join(FIRST_STEP)} transformers-drifts transformers-last"
    job = make_job_once(run, restart="max_restarts: 1", env={"HF_HUB_OFFLINE": "1"})
    assert job.run() == 0, job.story()
    return job


def results(job, attempt, rank=0):
    return json.loads((job.folder / f"results.{attempt}.{rank}").read_text())


@pytest.mark.parametrize("case", FIRST_STEP)
def test_training_resumes_and_ends_with_the_undisturbed_weights(job, case):
    assert results(job, 2)[case]["steps"][0] == FIRST_STEP[case]
    for rank in (0, 1):
        assert results(job, 2, rank)[case]["weights"] == results(job, 1, rank)[f"{case} undisturbed"]["weights"]


@pytest.mark.parametrize("case", FIRST_STEP)
def test_a_finished_training_gets_no_extra_step(job, case):
    first, second = (results(job, attempt)[f"{case} undisturbed"] for attempt in (1, 2))
    assert 1 not in second["steps"]
    assert second["weights"] == first["weights"]


def test_zruns_own_state_serves_the_last_training_and_holds_its_buffer(job):
    resumed, undisturbed = results(job, 2)["transformers-last"], results(job, 1)["transformers-last undisturbed"]
    assert resumed["steps"][0] > 10
    assert resumed["weights"] == undisturbed["weights"]


def test_the_only_risks_are_an_unsynchronized_backbone_and_what_the_frameworks_checkpoints_lack(job):
    lightning, risk, diverged = sorted(job.verdict["resume_risks"], key=lambda one: one["code"])
    assert (lightning["code"], "Lightning's checkpoint" in lightning["what"]) == ("inexact-resume", True)
    assert (diverged["code"], "backbone" in diverged["what"]) == ("replicas-diverged", True)  # unfrozen after DDP
    assert (risk["code"], risk["what"].split()[-1]) == ("model-state-not-restored", "scale")
    assert not (job.run_dir / "preserved").exists()


def test_zrun_adds_no_file_to_an_unedited_scripts_output(job):
    assert list(job.folder.glob("out/*-unedited/**/*zrun*")) == []
    assert len(list(job.folder.glob("out/*-unedited"))) == 2


def test_a_broken_hook_costs_one_warning_per_framework(job):
    broken = [len(result["steps"]) for name, result in results(job, 2).items() if "broken" in name]
    assert broken == [14, 16, 14]
    warnings = [line["msg"] for line in job.log_lines(2, 0) if "was disabled" in line["msg"]]
    assert ["ZeroDivisionError" in warning for warning in warnings] == [True] * 3
