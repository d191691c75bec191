"""A token that other users could read is replaced at the run's next launch, and never under a live job."""

import os
import socket
import threading
import time
from pathlib import Path

import pytest

from zrun.cli.main import main
from zrun.client import slurm_record
from zrun.client.lookup import read_token
from zrun.coordinator.server import http
from zrun.core.auth.exposed_token import close_token
from zrun.core.errors import UsageError
from zrun.core.host import atomic_files
from zrun.core.host.procfs import read_start_time
from zrun.core.run_dir import RunFolder
from zrun.launch import runs
from zrun.launch.start.continued import prepare_resume
from zrun.launch.supervisor import backend
from zrun.launch.supervisor.files import hold_lock, retire_token

SHARED = "a-token-that-all-nodes-have"


@pytest.fixture
def folder(tmp_path: Path) -> RunFolder:
    return runs.make_folder(tmp_path, "train")


def launch_again(folder: RunFolder, token: str = "") -> str:
    """Return the token that the run's next coordinator accepts."""
    prepare_resume(folder, {}, {}, token=token)
    return http.read_token(folder.token)


def test_a_token_that_a_kill_has_left_is_replaced_in_silence(folder, capfd):
    token = read_token(folder)
    assert launch_again(folder) != token
    assert not capfd.readouterr().err


@pytest.mark.parametrize("survivor", ["agent", "coordinator"])
def test_the_private_token_of_a_surviving_process_is_kept(folder, survivor):
    process = {"pid": os.getpid(), "started": read_start_time(os.getpid())}
    atomic_files.write_json(folder.supervisor_state, {"host": socket.gethostname(), survivor: process})
    token = read_token(folder)
    assert launch_again(folder) == token


def test_the_token_of_joined_nodes_outlasts_a_kill(folder):
    backend.write(folder, backend.Backend(port=29500))
    token = read_token(folder)
    assert launch_again(folder) == token


@pytest.mark.parametrize(("slurm_job", "is_kept"), [("7", True), ("8", False)])
def test_only_the_same_slurm_job_keeps_the_token(folder, monkeypatch, slurm_job, is_kept):
    record = slurm_record.SlurmRecord(job="7", cluster="c", origin="", restarts=0, log="", submission=None)
    slurm_record.write(folder, record)
    for name, value in {"SLURM_JOB_ID": slurm_job, "SLURM_CLUSTER_NAME": "c", "SLURM_RESTART_COUNT": "1"}.items():
        monkeypatch.setenv(name, value)
    token = read_token(folder)
    assert (launch_again(folder) == token) == is_kept


@pytest.mark.parametrize("mode", [0o640, 0o660, 0o604])
def test_an_exposed_token_is_replaced_once(folder, capfd, mode):
    exposed = read_token(folder)
    folder.token.chmod(mode)
    token = launch_again(folder)
    assert token != exposed
    assert "so it has a new one" in capfd.readouterr().err
    launch_again(folder)
    assert not capfd.readouterr().err


def test_a_restarted_coordinator_keeps_the_token_and_the_next_launch_replaces_it(folder):
    exposed = read_token(folder)
    folder.token.chmod(0o660)
    assert close_token(folder)
    assert http.read_token(folder.token) == exposed
    assert launch_again(folder) != exposed


def test_the_token_of_a_surviving_agent_is_kept(folder):
    agent = {"pid": os.getpid(), "started": read_start_time(os.getpid())}
    atomic_files.write_json(folder.supervisor_state, {"host": socket.gethostname(), "agent": agent})
    exposed = read_token(folder)
    folder.token.chmod(0o660)
    prepare_resume(folder, {}, {})
    assert read_token(folder) == exposed


@pytest.mark.parametrize("given_token", [SHARED, ""], ids=["the command", "zrun resume"])
def test_the_token_of_all_nodes_is_closed_with_a_warning(folder, capfd, monkeypatch, given_token):
    monkeypatch.setenv("ZRUN_TOKEN", SHARED)
    backend.write(folder, backend.Backend(port=29500))
    launch_again(folder, SHARED)
    folder.token.chmod(0o660)
    assert launch_again(folder, given_token) == SHARED
    assert "give all nodes a new one" in capfd.readouterr().err


def test_a_mount_with_fixed_modes_is_an_error_and_never_gets_the_given_token(folder, monkeypatch):
    def write_open_file(path: Path, data: bytes) -> None:
        path.write_bytes(data)
        path.chmod(0o666)

    monkeypatch.setattr(atomic_files, "write_bytes", write_open_file)
    folder.token.chmod(0o666)
    with pytest.raises(UsageError, match="lets other users read every file"):
        launch_again(folder, SHARED)
    assert read_token(folder) != SHARED


def end_job(folder: RunFolder, state: str) -> None:
    atomic_files.write_json(folder.verdict_file, {"state": state})
    retire_token(folder)


@pytest.mark.parametrize("state", ["SUCCEEDED", "FAILED", "STOPPED", "PREEMPTED"])
def test_the_token_ends_with_its_job_and_a_resume_makes_a_new_one(folder, capfd, state):
    token = read_token(folder)
    end_job(folder, state)
    assert not folder.token.exists()
    prepare_resume(folder, {}, {})
    assert read_token(folder) not in {"", token}
    assert not capfd.readouterr().err


def test_wait_does_not_wait_for_a_token_that_ends_with_its_job(folder, monkeypatch):
    monkeypatch.setattr("zrun.cli.commands.running.wait.wait_for_end", lambda *_: pytest.fail("it has waited"))
    atomic_files.write_json(folder.spec_json, {"name": "train", "run": ["train.py"]})
    atomic_files.write_json(folder.verdict_file, {"state": "SUCCEEDED"})
    assert main(["wait", str(folder.root)]) == 0


def test_wait_returns_once_the_token_of_joined_nodes_is_gone_or_its_time_is_up(folder, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    backend.write(folder, backend.Backend(port=29500))
    atomic_files.write_json(folder.spec_json, {"name": "train", "run": ["train.py"]})
    atomic_files.write_json(folder.verdict_file, {"state": "SUCCEEDED"})
    with os.fdopen(hold_lock(folder)) as supervisor_lock:
        began = time.monotonic()
        assert main(["wait", "--timeout", "100ms", str(folder.root)]) == 0
        assert time.monotonic() - began < 20

        def end_supervisor() -> None:
            retire_token(folder)
            supervisor_lock.close()

        supervisor = threading.Timer(0.5, end_supervisor)
        supervisor.start()
        assert main(["wait", str(folder.root)]) == 0
        assert not folder.token.exists()
        supervisor.join()


@pytest.mark.parametrize("is_stopped", [False, True])
def test_the_token_stays_for_a_requeue(folder, is_stopped):
    record = slurm_record.SlurmRecord(job="7", cluster="", origin="", restarts=0, log="", submission=None)
    slurm_record.write(folder, record)
    if is_stopped:
        slurm_record.request_stop(folder, "7")
    end_job(folder, "PREEMPTED")
    assert folder.token.exists() != is_stopped


@pytest.mark.parametrize("has_home", [True, False])
def test_nodes_that_join_by_themselves_keep_their_token_for_a_resume(folder, tmp_path, monkeypatch, has_home):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state") if has_home else os.devnull)
    backend.write(folder, backend.Backend(port=29500))
    assert launch_again(folder, SHARED) == SHARED
    end_job(folder, "STOPPED")
    assert folder.token.exists() != has_home
    assert launch_again(folder) == SHARED
