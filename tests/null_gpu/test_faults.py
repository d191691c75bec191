"""A job on torch's real CUDA and NCCL code survives each fault, and the incident names the rank and the cause."""

import json
import re

import pytest
from tests.e2e.two_agents.conftest import make_cluster  # noqa: F401 - a fixture
from tests.null_gpu.conftest import BOTH_BACKENDS, SCRIPTS, incidents
from tests.support.e2e.standbys import agent_log, wait_for_standbys

pytestmark = pytest.mark.timeout(900)
TRAIN = SCRIPTS / "train.py"
IMPATIENT = "watchdog: {step: 8s, patience: 1s, phases: {gate: 10m}}\n"


def assert_unharmed(job):
    """The weights are right, and neither zrun nor torch has warned about zrun."""
    attempts = range(1, len(job.verdict["attempts"]) + 1)
    output = "\n".join(line["msg"] for attempt in attempts for rank in (0, 1) for line in job.log_lines(attempt, rank))
    assert output.count("weights: right") == 2, job.story()
    for text in ("was disabled", "cannot be used", " is off because", "is incomplete", "NCCL_DEBUG_INFO", "DUMP_ON"):
        assert text not in output


def assert_device_of_rank_1_stuck(job, incident):
    folder = job.run_dir / "incidents" / f"{incident['id']:04}"
    details = json.loads((folder / "incident.json").read_text())
    assert (details["kind"], details["rank"]) == ("device-stuck", 1), job.story()


@BOTH_BACKENDS
def test_an_nccl_error_and_a_stuck_kernel_with_ddp_and_the_python_recorder(null_gpu_job):
    job = null_gpu_job(f"{TRAIN} --fault link kernel --steps 35", extra=IMPATIENT)
    assert job.run() == 0, job.story()
    link, kernel = incidents(job)
    assert "rank 1" in link["headline"]
    assert "remote process exited or there was a network error" in link["headline"]
    assert_device_of_rank_1_stuck(job, kernel)
    assert_unharmed(job)


def test_a_kill_standbys_a_stuck_kernel_and_an_ecc_error_with_fsdp(null_gpu_job):
    run = f"{TRAIN} --fsdp --fault kill kernel ecc --steps 50 --gate standbys-are-ready"
    job = null_gpu_job(run, standby=True, extra=IMPATIENT)
    job.start()
    wait_for_standbys(job, [0, 1])
    (job.folder / "standbys-are-ready").touch()
    assert job.finish(250) == 0, job.story()
    assert '"launcher": "standbys' in agent_log(job)
    kill, kernel, ecc = incidents(job)
    assert (kill["signal"], kill["rank"]) == ("SIGKILL", 1)
    assert_device_of_rank_1_stuck(job, kernel)
    assert (ecc["class"], ecc["rank"]) == ("hardware", 1)
    assert_unharmed(job)


@pytest.mark.parametrize("loop", ["plain", "group", "session", "trainer", "lightning"])
def test_a_stuck_kernel_on_one_gpu(null_gpu_job, loop):
    job = null_gpu_job(f"{SCRIPTS / 'one_gpu.py'} {loop}", nproc=1, env={"NULL_GPU_COUNT": "1"}, extra=IMPATIENT)
    assert job.run(timeout=250) == 0, job.story()
    (kernel,) = incidents(job)
    assert re.search("device of rank 0 is stuck|kernel or a link seems stuck", kernel["description"]), job.story()
    assert "was disabled" not in job.output()


def test_a_kill_on_one_of_two_nodes(make_cluster, null_gpu_env, monkeypatch):  # noqa: F811
    for name, value in null_gpu_env().items():
        monkeypatch.setenv(name, value)
    job = make_cluster("a", "b").job(f"{TRAIN} --fault kill")
    assert job.run(timeout=250) == 0, job.story()
    (kill,) = incidents(job)
    assert (kill["signal"], kill["rank"]) == ("SIGKILL", 1)
    assert job.verdict["attempts"][1]["resumed_from"]["step"] > 0
    assert_unharmed(job)


def test_an_unedited_trainer_resumes_after_a_kill(null_gpu_job):
    job = null_gpu_job(SCRIPTS / "trainer.py")
    assert job.run(timeout=250) == 0, job.story()
    (kill,) = incidents(job)
    assert (kill["signal"], kill["rank"]) == ("SIGKILL", 1)
    assert job.verdict["attempts"][1]["first_step"] > 10, job.story()
    assert "zrun: resuming from zrun's state" in job.output()
    assert_unharmed(job)
