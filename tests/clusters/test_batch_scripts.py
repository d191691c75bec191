"""The manual's batch script and the rendered one, in a real Slurm."""

import sys

import pytest
from tests.clusters.login import SCRIPT

pytestmark = pytest.mark.long

LOSES_A_CHILD = """
import subprocess, sys
assert subprocess.run([sys.executable, "-c", "b'x' * (6 << 30)"]).returncode == -9
"""
SAVES_AT_TERM = """
import pathlib, signal, sys, time
def save(*_):
    pathlib.Path("saving").touch()
    while not pathlib.Path("saved").exists():
        time.sleep(0.1)
    sys.exit(143)
signal.signal(signal.SIGTERM, save)
"""


@pytest.fixture(params=[True, False], ids=["manual", "rendered"])
def is_own_script(request):
    return request.param


@pytest.fixture
def submit(login, is_own_script):
    def submit(*options):
        if is_own_script:
            return login.sbatch_own(f"{sys.executable} train.py", *options)
        return login.sbatch(login.zrun("render --to slurm job.yaml"), "--output=own.log", *options)

    return submit


@pytest.mark.cgroups_v1
def test_a_survived_oom_kill_prevents_neither_the_requeue_nor_the_success(login, slurm, submit, is_own_script):
    if not slurm.is_confined:
        pytest.skip("needs writable cgroups of version 1")
    (login.folder / "train.py").write_text(LOSES_A_CHILD + SCRIPT)
    job = submit("--mem=3000")  # the child must outgrow torchrun, which has 0.7 GB with a CUDA build of torch
    login.admit()
    login.reach_time_limit(job, is_own_script=is_own_script)
    login.finish()

    assert len(login.starts()) == 2
    assert any("Out Of Memory" in log.read_text() for log in login.folder.rglob("*.log"))
    assert slurm.state(job) == "COMPLETED"
    assert not list(login.folder.glob(".zrun-exit-*"))


def test_the_last_task_of_an_array_requeues_only_itself(login, slurm, submit, is_own_script):
    """Its SLURM_JOB_ID is that of the whole array."""
    first_task_ends = "import os\nif os.environ['SLURM_ARRAY_TASK_ID'] == '0': raise SystemExit"
    (login.folder / "train.py").write_text(first_task_ends + SCRIPT)
    job = submit("--array=0-1%1")
    login.admit()
    login.reach_time_limit(f"{job}_1", is_own_script=is_own_script)
    assert login.queued() == {f"{job}_1"}
    assert slurm.state(f"{job}_0") == "COMPLETED"


def test_at_scancel_the_script_waits_for_the_verdict_and_does_not_requeue(login, slurm, submit, is_own_script):
    (login.folder / "train.py").write_text(SAVES_AT_TERM + SCRIPT)
    job = submit()
    login.admit()
    slurm.command("scancel", job)
    login.until("the save", (login.folder / "saving").exists)
    (login.folder / "saved").touch()
    login.until("the end", lambda: slurm.state(job) != "COMPLETING")

    assert slurm.state(job) == "CANCELLED"
    log = (login.folder / "own.log").read_text()
    verdict = "PREEMPTED" if is_own_script else "STOPPED"
    assert f"{login.status()['job']} {verdict}" in log
    assert "launcher variables" not in log
