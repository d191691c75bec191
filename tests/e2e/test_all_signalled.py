"""A scheduler's SIGTERM reaches every process of a job. Real Slurm sends it in tests/clusters."""

import re
import subprocess
import sys

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.support.scheduler_signals import signal_all

pytestmark = [pytest.mark.long, pytest.mark.cold]
LOADERS = SCRIPTS / "signalled_loaders.py"


def test_without_zrun_a_loader_ends_its_workers_as_the_script_expects(tmp_path, monkeypatch):
    monkeypatch.setenv("ONLY_ENDS", "1")
    assert subprocess.run([sys.executable, LOADERS], cwd=tmp_path, timeout=300, check=False).returncode == 0


@pytest.mark.parametrize("youngest_first", [True, False])
def test_loaders_of_every_kind_last_until_the_save(make_job, youngest_first):
    job = make_job(str(LOADERS), nproc=1, every=1000, standby=True)
    launch = job.start()
    job.until("a step or a fault", lambda: job.status().get("step") or launch.poll() is not None)
    assert launch.poll() is None, job.story()
    step = job.wait_for_step(3)["step"]

    signal_all(job, youngest_first=youngest_first)

    assert job.finish() == 105, job.story()
    saved = re.search(r"all ranks stopped after step (\d+) and saved it$", job.verdict["reason"])
    assert saved, job.story()
    assert int(saved[1]) > step
    assert job.verdict["incidents"] == []


@pytest.mark.parametrize("setting", ["observe=true", "disable_hooks=loader-signals"])
def test_without_the_shield_the_workers_die_and_the_verdict_says_that_no_save_was_made(make_job, setting):
    job = make_job(str(LOADERS), nproc=1, every=1000, memory="1 steps")
    job.start("--set", setting)
    job.wait_for_step(3)

    signal_all(job)

    assert job.finish() == 105, job.story()
    assert "no final checkpoint was saved" in job.verdict["reason"]
