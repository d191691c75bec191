"""On a real Slurm, the grace period that a verdict advises has an unedited loop requeued right after its save."""

import re
from pathlib import Path

import pytest
from tests.support.clusters.slurm_jobs import slurm_id

SCRIPT = Path(__file__).with_name("rare_saves.py")
FIELDS = "nodes: 2\nslurm: {time: 1h}\n"


def run_into_time_limit(job, slurm, *options, grace_s, step, attempt):
    """Move the limit so that Slurm's own warning is due at `step`. Return the verdict, once the job is requeued."""
    job.start("--on", "slurm", "--set", f"preempt.grace={grace_s}s", *options)
    number = slurm_id(job)
    job.until(
        f"step {step}",
        lambda: (status := job.status()).get("attempt", 0) >= attempt and step <= status["step"] < step + 20,
        within_s=900,
        every_s=1,
    )
    slurm.command("scontrol", "update", "PartitionName=main", "State=DOWN")  # the requeued job stays in the queue
    slurm.command("scontrol", "update", f"JobId={number}", f"EndTime=now+{grace_s + 60}")
    job.until("the requeue", lambda: slurm.state(number) == "PENDING", within_s=900, every_s=1)
    verdict = job.verdict
    assert verdict["state"] == "PREEMPTED", job.story()

    job.zrun("stop")
    job.finish()
    slurm.command("scontrol", "update", "PartitionName=main", "State=UP")
    return verdict


def get_advice(job, slurm):
    verdict = run_into_time_limit(job, slurm, grace_s=20, step=295, attempt=1)
    assert verdict["saved"]["step"] == 170
    return 60 * int(re.search(r"preempt.grace=(\d+)m", verdict["reason"])[1])


def follow_advice(job, slurm, grace_s):
    """The warning comes at the worst moment, at the start of an interval."""
    verdict = run_into_time_limit(job, slurm, "--resume", grace_s=grace_s, step=173, attempt=2)
    assert verdict["attempts"][-1]["resumed_step"] == 170
    assert verdict["saved"]["step"] == 340
    assert verdict["attempts"][-1]["completed_step"] <= 345
    assert "preempt.grace" not in verdict["reason"]


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_the_advised_grace_ends_the_next_allocation_right_after_a_save(make_job, slurm):
    job = make_job(str(SCRIPT), nproc=1, extra=FIELDS, env={"SLURM_CONF": slurm.env["SLURM_CONF"]})
    follow_advice(job, slurm, get_advice(job, slurm))
