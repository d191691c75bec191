"""The Python calls that zrun adds to an ordinary step, on default settings. Unlike a time, their count has no noise."""

import json
import os
import subprocess
from statistics import mode

import pytest
from tests.e2e.conftest import SCRIPTS, ZRUN, Job

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

LIMITS = [("loop", 176), ("session", 270), pytest.param("trainer", 352, marks=pytest.mark.extended)]
"""They have up to 10 % of headroom, so that a fix may add a few calls, but not a hook on each layer."""


@pytest.fixture
def job(tmp_path):
    made = Job(tmp_path, os.environ | {"XDG_STATE_HOME": str(tmp_path / "state"), "OMP_NUM_THREADS": "1"})
    yield made
    made.end()


@pytest.mark.parametrize(("kind", "most"), LIMITS, ids=["loop", "session", "trainer"])
def test_an_ordinary_step_makes_few_calls(job, kind, most):
    with (job.folder / "launch-1.out").open("w") as out:
        command = [*ZRUN, "--nproc-per-node=2", SCRIPTS / "counted.py", kind]
        job.launches.append(subprocess.Popen(command, cwd=job.folder, env=job.env, stdout=out, stderr=out))
    assert job.finish() == 0, job.output()

    # Work that is due by the clock falls on more of the steps when the machine is busy, which would move a median.
    calls = mode(json.loads((job.folder / "calls.json").read_text()))
    assert most / 2 < calls <= most
