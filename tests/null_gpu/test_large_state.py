"""A large state gets its snapshots on default settings, in every attempt."""

import pytest
from tests.null_gpu.conftest import SCRIPTS

STATE_BYTES = 1_200_000_000


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.system("g++")
@pytest.mark.timeout(600)
def test_each_attempt_pins_a_slot_before_its_snapshot(null_gpu_job, tmp_path):
    log = tmp_path / "driver.log"
    job = null_gpu_job(str(SCRIPTS / "large_state.py"), nproc=1, every=10_000, env={"NULL_GPU_LOG": str(log)})

    def pinned_slots():
        lines = log.read_text().splitlines() if log.exists() else []
        return sum(int(line.split()[-1]) for line in lines if "cudaHostRegister" in line) // STATE_BYTES

    def resume_step():
        return (job.status().get("resume_point") or {}).get("step") or 0

    job.start()
    first_step = job.until("the first snapshot", resume_step, within_s=240)
    assert pinned_slots()
    job.until("the second snapshot", lambda: resume_step() > first_step, within_s=240)
    job.until("two pinned slots", lambda: pinned_slots() == 2)
    (job.folder / "kill").touch()
    job.until("a pinned slot of the restart", lambda: pinned_slots() > 2, within_s=240)
    (job.folder / "stop").touch()

    assert job.finish() == 0, job.story()
    resumed = job.verdict["attempts"][1]["resumed_from"]
    assert resumed["tier"] == "memory"
    assert resumed["step"] >= first_step
    assert "weights: right" in job.output()
