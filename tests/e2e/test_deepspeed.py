"""DeepSpeed without a Session, and the example."""

import json
import re

import pytest
from tests.e2e.conftest import ROOT, SCRIPTS

pytestmark = pytest.mark.long


def test_an_unedited_script_has_the_steps_and_phases_of_its_engine(make_job):
    job = make_job(str(SCRIPTS / "deepspeed_unedited.py"))
    assert job.run() == 0, job.story()
    details = [json.loads(path.read_text()) for path in sorted(job.run_dir.rglob("incident.json"))]
    raised = [one for detail in details for one in detail["failures"] if one["rank"] == 0]
    assert [one["phase"] for one in raised] == ["eval", "save"]
    assert [one["step"] for one in raised] == [6, 13]  # without a DataLoader, the next step begins after the update
    assert job.verdict["resume_risks"] == []


def test_the_example_learns_and_survives_a_kill(make_job):
    script = ROOT / "examples" / "deepspeed-zero" / "train.py"
    losses = []
    for fault in ("", "kill:1:15"):
        job = make_job(f"{script} --stage 3 --steps 60", fault=fault, extra="seed: 0\n")
        assert job.run() == 0, job.story()
        assert bool(job.verdict["incidents"]) == bool(fault)
        assert job.verdict["resume_risks"] == []
        losses.append([float(loss) for loss in re.findall(r"step \d+ loss (\S+)", job.output())])
    assert losses[0] == losses[1]
    assert losses[0][-1] < 3.3  # the entropy of the byte frequencies


def test_a_pipeline_stage_with_more_work_is_reported_as_a_stage(make_job):
    job = make_job(str(SCRIPTS / "deepspeed_pipeline.py"))
    assert job.run() == 0, job.story()
    assert [one["subject"] for one in job.verdict["findings"] if one["code"] == "straggler"] == ["pipeline stage 1"]
