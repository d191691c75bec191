"""zrun's own use of the GPU leaves a healthy job alone, and its hooks fit the newest torch."""

import json
import os
import sys

import pytest
from tests.null_gpu import build
from tests.null_gpu.conftest import BOTH_BACKENDS, SCRIPTS, incidents
from tests.support.core.hook_targets import resolve

from zrun.core.hooks.table import SUPPORTED

pytestmark = pytest.mark.timeout(900)


def printed(job, attempt, rank):
    lines = [json.loads(line["msg"]) for line in job.log_lines(attempt, rank) if line["msg"].startswith("{")]
    return {name: value for line in lines for name, value in line.items()}


@BOTH_BACKENDS
def test_a_session_with_a_graph_loader_workers_and_no_current_device(null_gpu_job, tmp_path):
    job = null_gpu_job(SCRIPTS / "harmless.py", env={"NULL_GPU_MAX_PIN_BYTES": str(4 << 20)})
    assert job.run() == 0, job.story()
    before = [printed(job, 1, rank) for rank in (0, 1)]
    assert any(rank["pinned buffers"] for rank in before)
    assert [rank["inherited MiB"] for rank in before] == [0, 0]
    assert [rank["contexts"] for rank in before] == [[0], [1]]
    for rank in (0, 1):
        after = printed(job, 2, rank)
        assert after["first step"] > 10, job.story()
        assert (after["contexts"], after["right"]) == ([rank], [True, True])
    assert "CUDA pinned only" not in job.output()
    assert "was disabled" not in job.output()


@BOTH_BACKENDS
def test_an_unedited_script_with_a_graph_and_then_an_nccl_error(null_gpu_job, torch_version):
    job = null_gpu_job("unused")
    done = job.zrun(
        "--run-dir=runs", "--set=standby.enabled=false", "--nproc-per-node=2", str(SCRIPTS / "graphed.py"), timeout=200
    )
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert job.verdict["step"] == 3 + 20, "the capture is no step, and each replay is one"
    assert [output.count(f"contexts of rank {rank}: [{rank}]") for rank in (0, 1)] == [2, 2]
    (link,) = incidents(job)
    assert "rank 1" in link["headline"]
    assert "remote process exited or there was a network error" in link["headline"]
    if torch_version == build.OLD_BACKEND:  # the new one does not log it
        assert "NET/IB: Got completion from peer with status=12" in link["headline"]
    assert "is deprecated" not in output


def test_the_newest_tested_torch_has_every_target(null_gpu_env, tmp_path):
    version = resolve(sys.executable, ["torch"], tmp_path, env=os.environ | null_gpu_env())["torch"]
    assert f"{version.major}.{version.minor}" == SUPPORTED["torch"][1]
