"""A job on torch's real CUDA and NCCL code survives each fault, and the incident names the rank and the cause."""

from tests.null_gpu.conftest import BOTH_BACKENDS, SCRIPTS

TRAIN = SCRIPTS / "train.py"


def incidents(job):
    return [incident for incident in job.verdict["incidents"] if not incident["suspicion"]]


@BOTH_BACKENDS
def test_a_kill(null_gpu_job):
    job = null_gpu_job(f"{TRAIN} --fault kill")
    assert job.run() == 0, job.story()
    assert [(incident["code"], incident["rank"]) for incident in incidents(job)] == [("signaled", 1)]
    assert "weights: right" in job.output()
