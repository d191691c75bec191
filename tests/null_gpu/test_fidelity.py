"""The null GPU behaves as CUDA and NCCL do, where the other tests rely on it."""

import os
import subprocess
import sys

import pytest
from tests.null_gpu.conftest import BOTH_BACKENDS, SCRIPTS


@BOTH_BACKENDS
@pytest.mark.parametrize(("script", "compute"), [("fidelity.py", False), ("cuda_rules.py", True)])
def test_collectives_graphs_and_copies_under_plain_torchrun(null_gpu_env, script, compute):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    done = subprocess.run(
        [*command, SCRIPTS / script],
        env=os.environ | null_gpu_env(compute=compute),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout.count("checked") == 2, done.stdout + done.stderr


def test_ranks_exchange_keep_alives_on_loopback_and_a_proxy_spins_while_it_waits(null_gpu_env):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    done = subprocess.run(
        [*command, SCRIPTS / "nccl_threads.py"],
        env=os.environ | null_gpu_env() | {"NULL_GPU_NETWORK": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout.count("checked") == 2, done.stdout + done.stderr
