"""Fixtures that run scripts on the simulated device.

Mark test modules `system("g++")`.
"""

import functools
import os
import re
import shlex
import sys
from pathlib import Path

import pytest
from tests.device import simulator_build
from tests.e2e.conftest import ROOT, make_job  # noqa: F401 - a fixture
from tests.forking import starts

SCRIPTS = Path(__file__).with_name("scripts")
TRAIN = SCRIPTS / "train.py"
PYTHONPATH = os.pathsep.join(filter(None, [str(ROOT), str(starts.FOLDER), os.environ.get("PYTHONPATH")]))


@pytest.fixture(scope="session")
def device_env():
    """The variables that a script needs to import tests.device.accelerator."""
    simulator_build.build()
    return {
        "TEST_BUILD_CACHE": str(simulator_build.CACHE),
        "PYTHONPATH": PYTHONPATH,
        "OMP_NUM_THREADS": "1",
    }


@pytest.fixture
def device_job(make_job, device_env):  # noqa: F811
    """`make_job` on the test device."""

    def make(run, *, env=None, **options):
        return make_job(run, env=device_env | (env or {}), **options)

    return make


@pytest.fixture(scope="session")
def run_on_device(device_env, tmp_path_factory):
    """`run_on_device("script.py args")`: run it with plain Python, or with torchrun given `nproc`; returns stdout."""

    def run(command, nproc=None):
        launcher = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={nproc}"] if nproc else []
        with starts.forked():
            done = starts.run(
                [sys.executable, *launcher, *shlex.split(str(command))],
                cwd=tmp_path_factory.mktemp("device"),
                env=os.environ | device_env,
            )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.fixture(scope="session")
def torchrun_weights(run_on_device):
    """`torchrun_weights(run)`: the reference for `Job.weights()`, computed once per command line."""

    @functools.cache
    def weights(run, nproc=2):
        return re.search(r"weights sha256=([0-9a-f]{64})", run_on_device(run, nproc))[1]

    return weights
