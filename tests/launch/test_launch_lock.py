"""A launch never waits for Slurm while it holds the launch lock, and the tasks of one srun do not wait for each other."""

import fcntl
import json
import os
from subprocess import CompletedProcess

import pytest

from zrun.client import slurm_commands, slurm_queue, slurm_record
from zrun.launch import runs, slurm_runs
from zrun.launch.observer import RunObserver
from zrun.launch.same_command import Command
from zrun.launch.start import embedded
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.backend import Backend
from zrun.spec.job import JobSpec, Torchrun


def is_locked(folder):
    handle = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(handle)
    return False


@pytest.fixture
def queries(tmp_path, monkeypatch):
    """Each query's last word, and whether the launch lock was held during it. Job 1 has ended, and any other runs."""
    asked = []

    def run(*command, **_):
        asked.append((command[-1], is_locked(tmp_path)))
        state = "TIMEOUT" if command[-1] == "1" else "RUNNING"
        job = f"JobId={command[-1]} JobState={state} Restarts=0 BatchFlag=1 AllocNode:Sid=login:77"
        return CompletedProcess(command, 0, f"ClusterName = test\n{job}", "")

    monkeypatch.setattr(slurm_commands, "run", run)
    monkeypatch.setattr(slurm_queue, "QUEUE", slurm_queue.Queue())
    monkeypatch.setenv("SLURM_CLUSTER_NAME", "test")
    return asked


@pytest.fixture
def launch(tmp_path, monkeypatch):
    """Prepare a run in this Slurm job, leave it as an interrupted one, and return its directory."""
    monkeypatch.setattr(embedded, "make_starter", lambda _folder, release, _parent: release)

    def prepare(job, task=None, **options):
        monkeypatch.setenv("SLURM_JOB_ID", job)
        monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2" if task else "1")
        monkeypatch.setenv("SLURM_PROCID", task or "0")
        spec = JobSpec("train", ["train.py"], once_per_node=True, torchrun=Torchrun(is_task=True))
        command = Command(tmp_path, spec, slurm_job.from_env(), **options)
        run = embedded.prepare_run(spec, command, Backend(), RunObserver(), token="", is_local=False)
        assert is_locked(tmp_path)
        run.start()
        run.folder.verdict_file.write_text(json.dumps({"state": "RUNNING", "checkpoints": [{"step": 1}]}))
        return run.folder

    return prepare


def test_slurm_is_asked_without_the_lock(launch, queries):
    assert launch("1") == launch("2")
    assert {("1", False), ("2", False)} <= set(queries)
    assert not any(was_locked for _, was_locked in queries)


def test_a_task_asks_only_once_it_stays_separate(launch, queries):
    folder = launch("2", task="1")
    assert queries == []
    slurm_runs.complete_record(folder)
    assert slurm_record.read(folder)["origin"] == "77"


@pytest.mark.parametrize("named", [False, True])
@pytest.mark.usefixtures("queries")
def test_each_task_resumes_its_own_run(launch, named):
    first = [launch("1", task, named=named) for task in "01"]
    assert first[0] != first[1]
    assert [launch("2", task, named=named) for task in "01"] == first


@pytest.mark.timeout(60)
def test_tasks_hold_the_lock_together_against_other_launches(tmp_path):
    with runs.launch_lock(tmp_path, "0"), runs.launch_lock(tmp_path, "1"):
        assert is_locked(tmp_path)
    assert not is_locked(tmp_path)
