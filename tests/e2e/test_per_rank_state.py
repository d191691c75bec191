"""State that differs between DDP ranks resumes as under plain torchrun, and diverged weights are reported."""

import re
import subprocess
import sys

import pytest
from tests.e2e.conftest import SCRIPTS

SCRIPT = SCRIPTS / "per_rank.py"


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", SCRIPT]
    output = subprocess.check_output(command, cwd=tmp_path_factory.mktemp("torchrun"), text=True)
    return re.search(r"sha256=(\w+)", output)[1]


@pytest.mark.extended
@pytest.mark.parametrize("tier", ["memory", pytest.param("disk", marks=pytest.mark.long)])
def test_per_rank_moments_and_run_state_and_an_interrupted_export_survive_kills(make_job, reference, tier):
    # Saving at every step makes step 5 durable before step 8 begins: each save waits for the one before.
    options = {"memory": "5 steps", "every": 1000} if tier == "memory" else {"memory": "off", "every": 1}
    job = make_job(f"{SCRIPT} --faults", **options)
    assert job.run() == 0, job.story()
    resumed = [attempt["resumed_from"] for attempt in job.verdict["attempts"][1:]]
    assert [one["tier"] for one in resumed] == [tier, tier]
    assert 5 <= resumed[0]["step"] < 8
    assert 10 <= resumed[1]["step"] < 12
    if tier == "memory":
        assert [one["step"] for one in resumed] == [5, 10]
    assert job.weights() == reference
    assert job.verdict["resume_risks"] == []


@pytest.mark.parametrize(
    "strict", [pytest.param(False, marks=pytest.mark.extended), pytest.param(True, marks=pytest.mark.long)]
)
def test_a_flipped_bit_is_reported_with_its_rank_and_tensor(make_job, strict):
    job = make_job(f"{SCRIPT} --corrupt")
    job.change("checkpoint: {", f"checkpoint: {{strict: {str(strict).lower()}, ")
    job.run()
    assert job.verdict["state"] == ("FAILED" if strict else "SUCCEEDED"), job.story()
    (risk,) = job.verdict["resume_risks"]
    assert risk["code"] == "replicas-diverged"
    assert "model/2.bias on rank 1 differs from rank 0" in risk["what"]
    assert bool(list(job.folder.rglob("step-000010"))) != strict
