"""Unedited trainings with random augmentation in loader workers resume bit for bit, and compute what torchrun does."""

from pathlib import Path

import pytest
from tests.support.integrations.traces import OFFLINE, PREEMPTED, resumes, traces, warnings
from tests.support.references import under_torchrun

SCRIPT = Path(__file__).parent / "scripts" / "augmented.py"


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "nproc"),
    [("trainer persistent", 1), ("lightning persistent", 1), ("trainer", 2), ("lightning", 1)],
)
def test_restarts_in_a_row_at_a_boundary_and_from_disk(make_job, arguments, nproc):
    expected = traces(under_torchrun(SCRIPT, arguments, nproc))
    variables = OFFLINE | {"FAULTS": "kill:14,kill:15,kill:17,term:20"}
    options = {"every": 500, "memory": "1 steps", "restart": "max_restarts: 20", "env": variables}
    job = make_job(f"{SCRIPT} {arguments}", nproc=nproc, **options)
    assert job.run(timeout=400) == PREEMPTED, job.story()
    stopped = job.verdict["checkpoints"][-1]["step"]
    assert 20 <= stopped < 32
    assert job.zrun("resume", "toy", timeout=300).returncode == 0, job.story()
    assert resumes(job) == [("memory", 13), ("memory", 14), ("memory", 16), ("disk", stopped)], job.story()
    assert traces(job.folder) == expected, job.story()
    assert job.verdict["resume_risks"] == []
    assert [warnings(job, attempt) for attempt in range(1, 6)] == [[]] * 5


@pytest.mark.long
@pytest.mark.parametrize("option", ["reload", "seldom", pytest.param("spawn", marks=pytest.mark.cold)])
def test_persistent_workers_that_lightning_starts_in_other_ways(make_job, option):
    arguments = f"lightning persistent {option}"
    expected = traces(under_torchrun(SCRIPT, arguments, nproc=1))
    job = make_job(f"{SCRIPT} {arguments}", nproc=1, every=500, memory="1 steps", env={"FAULTS": "kill:23"})
    assert job.run(timeout=400) == 0, job.story()
    assert resumes(job) == [("memory", 22)], job.story()
    assert traces(job.folder) == expected, job.story()
    assert job.verdict["resume_risks"] == []
