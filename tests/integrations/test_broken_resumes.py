"""A resume that has lost any one part is not called verified, and an intact one reports no risk.

One job for each sharding and source goes through all the parts, with one restart for each.
"""

from pathlib import Path

import pytest
from tests.e2e.conftest import make_job
from tests.null_gpu.conftest import null_gpu_env, null_gpu_job, torch_version

from zrun.core.diagnosis.risks import describe_checks

__all__ = ["make_job", "null_gpu_env", "null_gpu_job", "torch_version"]

pytestmark = [pytest.mark.long, pytest.mark.extended, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("scripts") / "broken_resume.py"
OPTIMIZER = "optimizer not as before"
WORDS = {
    "nothing": ", verified",
    "moments": OPTIMIZER,
    "scheduler": OPTIMIZER,
    "scaler": OPTIMIZER,
    "cpu-generator": "not exact",
    "device-generator": "not exact",
    "position": "data not as before",
    "weights": "with different weights",  # last, because it may end the job
}
"""What the verdict says about the attempt that has lost each part."""
RISKS = {"optimizer-differs", "learning-rate-differs", "generators-differ", "batch-differs"}


@pytest.mark.parametrize("source", ["state", "checkpoint"])
@pytest.mark.parametrize("sharding", ["ddp", "fsdp1", "fsdp2", "zero3"])
def test_each_lost_part_is_reported(null_gpu_job, sharding, source):
    job = null_gpu_job(
        f"{SCRIPT} {sharding} {source} {' '.join(WORDS)}",
        compute=True,
        memory="'off'",  # each attempt would take a snapshot of its first step
        every=8 if source == "state" else 1000,
        restart="max_without_progress: 10, budgets: {crash: 10}",
        extra="data: {quarantine_after: 0}\n",
    )
    job.run(timeout=600)
    resumes = dict(zip(WORDS, job.verdict["attempts"][1:], strict=True))
    assert {attempt["resumed_from"]["step"] for attempt in resumes.values() if attempt["first_step"]} == {8}

    risks = {risk["code"] for risk in job.verdict["resume_risks"]}
    if source == "state":
        assert (job.verdict["state"], risks) == ("SUCCEEDED", RISKS | {"weights-differ"}), job.story()
    else:
        assert (job.verdict["state"], risks) == ("FAILED", RISKS | {"weights-not-restored"}), job.story()
        assert not resumes.pop("weights")["first_step"]

    # Each of these risks would show in its attempt's words, so the intact resume has none.
    for part, attempt in resumes.items():
        assert WORDS[part] in describe_checks(attempt["resume_checks"]), part
