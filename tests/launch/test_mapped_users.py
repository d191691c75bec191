"""A job starts on a volume that gives new files to another user, and keeps its token off it where it can."""

import os
import shutil
import socket
import subprocess

import pytest
from msgspec.structs import replace

from zrun.client.lookup import read_token
from zrun.coordinator.server import http
from zrun.core.errors import ZrunError
from zrun.core.host import atomic_files
from zrun.core.host.procfs import read_start_time
from zrun.launch import runs
from zrun.launch.start.access_token import place_token, secure_token
from zrun.launch.supervisor.backend import Backend
from zrun.launch.supervisor.files import LaunchFiles
from zrun.spec.job import JobSpec

pytestmark = pytest.mark.system("bindfs")
NOBODY = 65534
ONE_NODE = JobSpec("train", ["train.py"])
LOCAL = Backend()


@pytest.fixture
def volume(tmp_path, monkeypatch):
    if os.geteuid():
        pytest.skip("mapping users needs root")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for name in ("export", "volume"):
        (tmp_path / name).mkdir()
    subprocess.run(["bindfs", f"--create-for-user={NOBODY}", tmp_path / "export", tmp_path / "volume"], check=True)
    yield tmp_path / "volume"
    subprocess.run(["umount", "--lazy", tmp_path / "volume"], check=True)


@pytest.fixture
def folder(volume):
    """A run whose place zrun has chosen."""
    return runs.make_folder(volume / "llama/.zrun/runs", "train")


def launch(folder, spec=ONE_NODE, backend=LOCAL, given=""):
    """Return the token that the coordinator accepts, and the warning."""
    secure_token(folder, given)
    warning = place_token(folder, spec, backend)
    token = http.read_token(folder.token, is_of_run=True)
    assert read_token(folder) == token
    return token, warning


def is_on(volume, token):
    files = (path for path in volume.rglob("*") if path.is_file() and not path.is_symlink())
    return any(token in path.read_text() for path in files)


def test_a_run_in_the_working_directory_starts_with_a_warning(volume):
    token, warning = launch(runs.make_folder(volume / "runs", "train"))
    assert is_on(volume, token)
    assert f"uid {NOBODY}" in warning


def test_a_local_disk_gets_no_warning_and_no_link(volume):
    folder = runs.make_folder(volume.parent / "llama/.zrun/runs", "train")
    assert launch(folder)[1] == ""
    assert not folder.token.is_symlink()


def test_one_node_keeps_its_token_off_a_volume_that_zrun_has_chosen(volume, folder, capfd):
    first_on_volume = read_token(folder)
    token, warning = launch(folder)
    assert (token != first_on_volume, is_on(volume, token), warning) == (True, False, "")
    assert launch(folder) == (token, "")

    shutil.rmtree(volume.parent / "state")  # as in a new container
    new_token, warning = launch(folder)
    assert (new_token != token, is_on(volume, new_token), warning) == (True, False, "")
    assert not capfd.readouterr().err


@pytest.mark.parametrize(
    ("spec", "backend"),
    [(replace(ONE_NODE, nodes_max=2), LOCAL), (ONE_NODE, Backend(port=29500)), (ONE_NODE, Backend(agents=("srun",)))],
)
def test_other_nodes_find_the_token_on_the_volume(volume, folder, spec, backend):
    launch(folder)
    token, warning = launch(folder, spec, backend)
    assert is_on(volume, token)
    assert warning


@pytest.mark.parametrize("state", ["volume/home", "file/home"])
def test_the_token_stays_if_the_state_folder_is_no_better(volume, folder, monkeypatch, state):
    launch(folder)
    shutil.rmtree(volume.parent / "state")
    (volume.parent / "file").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(volume.parent / state))
    assert launch(folder)[1]
    assert not folder.token.is_symlink()


def test_a_surviving_agent_keeps_its_token(folder):
    agent = {"pid": os.getpid(), "started": read_start_time(os.getpid())}
    atomic_files.write_json(folder.supervisor_state, {"host": socket.gethostname(), "agent": agent})
    token = read_token(folder)
    assert launch(folder)[0] == token


def test_a_deleted_run_directory_gets_the_link_back(volume, folder):
    token, _ = launch(folder)
    files = LaunchFiles(folder)
    shutil.rmtree(folder.root)
    files.restore()
    assert (read_token(folder), is_on(volume, token)) == (token, False)


def test_open_modes_and_a_standing_coordinator_are_still_refused(folder):
    with pytest.raises(ZrunError, match="belongs to another user"):
        http.read_token(folder.token)
    folder.token.chmod(0o640)
    with pytest.raises(ZrunError, match="readable by other users"):
        http.read_token(folder.token, is_of_run=True)


def test_another_users_token_on_a_local_disk_is_refused(volume):
    folder = runs.make_folder(volume.parent / "runs", "train")
    os.chown(folder.token, NOBODY, NOBODY)
    with pytest.raises(ZrunError, match="belongs to another user"):
        http.read_token(folder.token, is_of_run=True)
