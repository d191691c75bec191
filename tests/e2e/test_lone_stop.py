"""A rank that leaves the training loop alone is a proved hang, even if a rank waits inside zrun."""

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.null_gpu.conftest import incidents

pytestmark = pytest.mark.long

SCRIPT = SCRIPTS / "lone_stop.py"
PATIENT = "watchdog: {patience: 10m}"


@pytest.mark.extended
@pytest.mark.parametrize("loop", ["trainer", "lightning"])
def test_the_hang_is_proved_and_shows_who_has_left(make_job, loop):
    job = make_job(f"{SCRIPT} {loop}", extra=PATIENT, restart="max_restarts: 0")
    assert job.run(timeout=150) != 0, job.story()

    [incident] = incidents(job)
    assert [path["phase"] == "after training" for path in incident["paths"]] == [True, False], job.story()
    assert "inside zrun's wait for all ranks" in incident["headline"]


def test_a_pause_with_a_pending_collective_is_only_suspected(make_job):
    job = make_job(f"{SCRIPT} healthy", extra=PATIENT)
    assert job.run(timeout=150) == 0, job.story()
    assert job.verdict["incidents"]
    assert not incidents(job), job.story()
