"""A real Slurm with the default KillWait of 30 s signals a job on two nodes that has loader workers."""

import re
from pathlib import Path

import pytest
from tests.clusters.slurm import Slurm
from tests.support.clusters.slurm_jobs import slurm_id

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def slurm(tmp_path_factory):
    cluster = Slurm(tmp_path_factory.mktemp("slurm"), kill_wait_s=30)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


def start(make_job, slurm, step_s):
    job = make_job(
        f"{Path(__file__).with_name('slow_steps.py')} {step_s}",
        nproc=1,
        every=1000,
        memory="1 steps",
        extra="nodes: 2\n",
        env={"SLURM_CONF": slurm.env["SLURM_CONF"]},
    )
    job.start("--on", "slurm")
    number = slurm_id(job)
    job.wait_for_step(1, within_s=300)
    job.until("a snapshot", lambda: (job.status()["resume_point"] or {}).get("step"))
    return job, number


def finish_after_requeue(job, slurm, number):
    """Return the verdict's reason at the requeue, the step that the job then resumed from, and Slurm's log."""
    slurm.until("the requeue", lambda: slurm.state(number) == "PENDING")
    reason = job.verdict["reason"]
    job.hurry()
    assert job.finish(300) == 0, job.story()
    log = (job.folder / f"toy-{number}.log").read_text()
    assert "zrun resume" not in log + job.output()
    return reason, job.verdict["attempts"][1]["resumed_from"]["step"], log


def test_a_save_that_does_not_fit_gives_way_to_the_snapshot(make_job, slurm):
    job, number = start(make_job, slurm, step_s=20)
    slurm.command("scontrol", "requeue", number)

    reason, resumed_step, log = finish_after_requeue(job, slurm, number)
    assert resumed_step >= 1
    assert re.search(r"a save would take up to \d+ s, with \d+ s left", reason)
    assert f"no final checkpoint was saved, but the snapshot of step {resumed_step} was written" in reason
    assert "preempting: saving," not in log


@pytest.mark.parametrize("command", ["scontrol requeue", "scancel --signal=TERM"])
def test_a_save_that_fits_is_made(make_job, slurm, command):
    job, number = start(make_job, slurm, step_s=0.5)
    slurm.command(*command.split(), number)

    reason, resumed_step, _ = finish_after_requeue(job, slurm, number)
    assert f"all ranks stopped after step {resumed_step} and saved it" in reason
