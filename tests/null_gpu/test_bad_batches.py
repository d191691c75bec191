"""The two kinds of bad batch that are typical of GPUs are skipped, with torch's own watchdog and allocator."""

import pytest
from tests.null_gpu.conftest import BOTH_BACKENDS, SCRIPTS, incidents

pytestmark = pytest.mark.timeout(900)
SCRIPT = SCRIPTS / "bad_batch.py"
BOTH_LOOPS = pytest.mark.parametrize("loop", ["session", pytest.param("trainer", marks=pytest.mark.long)])


@pytest.mark.disables_hooks  # the device monitor may meet the error before the watchdog does
@BOTH_BACKENDS
@BOTH_LOOPS
def test_a_batch_is_skipped_although_the_watchdog_aborts_its_rank(null_gpu_job, loop):
    job = null_gpu_job(f"{SCRIPT} {loop} assertion")
    assert job.run("--set", "data.max_quarantined=10", timeout=400) == 0, job.story()

    assert [(incident["signal"], incident["exception"]) for incident in incidents(job)] == [("SIGABRT", None)] * 2
    (skipped,) = job.verdict["skipped_data"].values()
    assert skipped.endswith("step 3, in which rank 1 had a device error on samples 10, 11")


@pytest.mark.long
@BOTH_LOOPS
def test_a_batch_that_fills_the_gpu_twice_is_skipped(null_gpu_job, loop):
    job = null_gpu_job(f"{SCRIPT} {loop} memory")
    assert job.run("--set", "data.max_quarantined=10", timeout=400) == 0, job.story()

    assert [incident["class"] for incident in incidents(job)] == ["oom"] * 2
    (skipped,) = job.verdict["skipped_data"].values()
    assert skipped.endswith("step 3, in which rank 1 ran out of memory on samples 10, 11")
