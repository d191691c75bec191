"""`srun zrun ...` in place of `srun torchrun ...`, in a real Slurm."""

import re
import subprocess

import pytest
from tests.clusters.slurm import free_ports
from tests.e2e.conftest import SCRIPTS, ZRUN


@pytest.mark.long
def test_one_task_per_node_forms_one_job(slurm, tmp_path):
    (port,) = free_ports(1)
    options = f"--nnodes 1:2 --rdzv_backend c10d --rdzv_endpoint localhost:{port} --rdzv_conf last_call_timeout=200"
    done = subprocess.run(
        ["srun", "--nodes=2", "--ntasks-per-node=1", *ZRUN, *options.split(), SCRIPTS / "plain_ddp.py", "3", "0"],
        cwd=tmp_path,
        env=slurm.env | {"XDG_STATE_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert len(re.findall(r"^step 3 ", done.stdout, re.MULTILINE)) == 2
    assert len(list(tmp_path.glob("runs/*/verdict.json"))) == 1
