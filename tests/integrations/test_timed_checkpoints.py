"""When zrun writes its timed checkpoints beside Trainer's saves."""

from pathlib import Path

import pytest
from tests.e2e.conftest import make_job

__all__ = ["make_job"]

pytestmark = [pytest.mark.long, pytest.mark.extended]

SCRIPT = Path(__file__).with_name("scripts") / "timed_hf.py"


def run(make_job, arguments):
    job = make_job("")
    (job.folder / "job.yaml").write_text(
        f"name: toy\nnproc_per_node: 2\nrun: {SCRIPT} {arguments}\ncheckpoint: {{memory_every: 4 steps}}\n"
    )
    assert job.run(timeout=250) == 0, job.story()
    return job, [int(step) for step in (job.folder / "begun").read_text().split()]


def test_they_follow_the_newest_save_also_after_a_restart_from_a_snapshot(make_job):
    job, steps = run(make_job, "--killed-in 10")
    assert job.verdict["attempts"][1]["resumed_from"]["step"] == 8
    assert steps == [3, 6, 10, 13, 17]


def test_they_outlast_an_outage_of_the_storage(make_job):
    job, steps = run(make_job, "--outage-until 13")
    assert steps == [3, 6, 10, 13, 17]
    assert "takes no snapshots" not in job.output()
