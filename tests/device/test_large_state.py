"""On a node with many cores, state is copied, verified and restored on threads. The result equals torchrun's."""

import pytest
from tests.e2e.conftest import SCRIPTS

pytestmark = [pytest.mark.system("g++"), pytest.mark.long]


def run_and_compare(job, expected, tier):
    assert job.run(timeout=250) == 0, job.story()
    resumed = job.verdict["attempts"][1]["resumed_from"]
    assert resumed["tier"] == tier, job.story()
    assert resumed["step"] >= 2
    assert job.weights() == expected
    assert any("thread zrun-read_1" in line["msg"] for line in job.log_lines(2, 0))
    verified = job.zrun("ckpt", "verify")
    assert verified.returncode == 0, verified.stdout + verified.stderr


@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_restore_from_memory(device_job, torchrun_weights, strategy):
    run = f"{SCRIPTS / 'large_state.py'} {strategy}"
    job = device_job(f"{run} 6", every=1000, memory="2 steps")
    run_and_compare(job, torchrun_weights(run), "memory")


def test_restore_from_an_object_store(s3, device_job, torchrun_weights):
    run = f"{SCRIPTS / 'large_state.py'} fsdp"
    job = device_job(f"{run} 7", every=3, memory="off")
    job.change("checkpoint: {", "checkpoint: {dir: s3://runs/large, keep: {last: 1}, ")
    run_and_compare(job, torchrun_weights(run), "disk")
