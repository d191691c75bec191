"""A job on zrun's default settings."""

import os
import subprocess

import pytest
from tests.e2e.conftest import ZRUN, Job


@pytest.fixture
def job(tmp_path):
    made = Job(tmp_path, os.environ | {"XDG_STATE_HOME": str(tmp_path / "state"), "OMP_NUM_THREADS": "1"})
    yield made
    made.end()


def start(job, script, *options):
    (job.folder / "train.py").write_text(script)
    with (job.folder / "launch-1.out").open("w") as out:
        command = [*ZRUN, "--nproc-per-node=2", *options, "train.py"]
        job.launches.append(subprocess.Popen(command, cwd=job.folder, env=job.env, stdout=out, stderr=out))
