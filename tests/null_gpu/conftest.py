"""Fixtures that run jobs on the null GPU; see README.md. Other folders import them from here."""

import os
from pathlib import Path

import pytest
from tests.e2e.conftest import make_job  # noqa: F401 - a fixture
from tests.forking import starts
from tests.null_gpu import build

SCRIPTS = Path(__file__).with_name("scripts")
BOTH_BACKENDS = pytest.mark.parametrize(
    "torch_version", [build.NEWEST, pytest.param(build.OLD_BACKEND, marks=pytest.mark.long, id="old-backend")]
)


@pytest.fixture
def torch_version():
    """Overridden by BOTH_BACKENDS."""
    return build.NEWEST


@pytest.fixture
def null_gpu_env(torch_version, tmp_path):
    """`null_gpu_env()`: the variables that put a command on two null GPUs.

    With `compute=True`, their kernels give real results.
    """

    def variables(*, compute=False):
        select = build.computing_variables if compute else build.variables
        env = select(torch_version) | {"NULL_GPU_DIR": str(tmp_path), "OMP_NUM_THREADS": "1"}
        env["PYTHONPATH"] += f"{os.pathsep}{starts.FOLDER}"
        return env

    return variables


@pytest.fixture
def null_gpu_job(make_job, null_gpu_env):  # noqa: F811
    """`make_job` on the null GPU."""

    def make(run, *, compute=False, env=None, **options):
        return make_job(run, env=null_gpu_env(compute=compute) | (env or {}), **options)

    return make


def incidents(job):
    """A job's faults, without the suspicions that a slow machine can raise."""
    return [incident for incident in job.verdict["incidents"] if not incident["suspicion"]]
