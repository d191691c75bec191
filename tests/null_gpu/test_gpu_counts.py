"""The README's job runs with any number of GPUs, and the verdict on too few has both counts."""

from pathlib import Path

import pytest
from tests.null_gpu.conftest import BOTH_BACKENDS
from tests.support.e2e import takeover

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]
folder = takeover.folder

JOB = Path(__file__).parents[2] / "examples/hybrid/job.yaml"
SHORT = ("--steps", "2", "--seq", "16", "--hidden", "32", "--batch", "2", "--eval-windows", "2")
CHOICES = {
    "missing": "torch.cuda.set_device(int(os.environ['LOCAL_RANK']))",
    "shared": "torch.distributed.init_process_group('nccl')\ntorch.distributed.all_reduce(torch.ones(1).cuda())",
}


def give_gpus(folder, variables, count):
    path = f"{Path(__file__).with_name('bin')}:{folder.env['PATH']}"
    folder.env |= variables | {"NULL_GPU_COUNT": str(count), "NULL_GPU_ONE_HOST": "1", "PATH": path}


@pytest.mark.parametrize(("count", "device"), [(0, "cpu"), (1, "cuda"), (2, "cuda")])
def test_the_readmes_job_uses_the_gpus_that_there_are(folder, null_gpu_env, count, device):
    give_gpus(folder, null_gpu_env(compute=True), count)
    output = folder.ends("launch", str(JOB), "--run-dir", "runs", "--", *SHORT)
    assert f"training on {device}" in output
    assert len(folder.verdict["attempts"]) == 1


@BOTH_BACKENDS
@pytest.mark.parametrize("choice", CHOICES)
def test_the_verdict_gives_the_numbers_of_ranks_and_gpus(folder, null_gpu_env, choice):
    give_gpus(folder, null_gpu_env(), 1)
    folder.write("train.py", f"import os, torch\n{CHOICES[choice]}")
    verdict = folder.ends("--nproc-per-node", "2", "train.py", status=100).rpartition(" FAILED: ")[2]
    assert "its node runs 2 ranks, but it sees only 1 GPU" in verdict
    assert "at most one rank per GPU" in verdict
    assert "failed kernel" not in verdict
