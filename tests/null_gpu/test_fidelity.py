"""The null GPU behaves as CUDA and NCCL do, where the other tests rely on it."""

import os
import subprocess
import sys

from tests.null_gpu.conftest import BOTH_BACKENDS, SCRIPTS


@BOTH_BACKENDS
def test_collectives_graphs_and_copies_under_plain_torchrun(null_gpu_env):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    done = subprocess.run(
        [*command, SCRIPTS / "fidelity.py"],
        env=os.environ | null_gpu_env(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout.count("checked") == 2, done.stdout + done.stderr
