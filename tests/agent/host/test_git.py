"""The commit and the packages that an attempt's record holds."""

import asyncio
import os
import subprocess

import pytest

from zrun.agent.host import git
from zrun.agent.host.packages import list_packages


def run_git(folder, *arguments):
    command = ["git", "-C", folder, "-c", "user.name=a", "-c", "user.email=a@example.org", *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


@pytest.fixture(autouse=True)
def own_git(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path))
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)


def make_repository(folder):
    folder.mkdir()
    (folder / "train.py").write_text(folder.name)
    run_git(folder, "init")
    run_git(folder, "add", ".")
    run_git(folder, "commit", "-m", "first")
    return folder.resolve()


def test_only_a_tracked_file_modifies_the_tree(tmp_path):
    root = make_repository(tmp_path / "code")
    state = asyncio.run(git.find_commit(root, None))
    assert (state.root, state.commit) == (str(root), run_git(root, "rev-parse", "HEAD"))
    (root / "model.pt").touch()
    assert asyncio.run(git.is_modified(root)) is False
    (root / "train.py").write_text("edited")
    assert asyncio.run(git.is_modified(root)) is True


def test_a_stale_index_is_not_rewritten_and_no_monitor_runs(tmp_path):
    root = make_repository(tmp_path / "code")
    run_git(root, "config", "core.fsmonitor", f"touch {tmp_path / 'monitor-ran'}")
    os.utime(root / "train.py", (1, 1))
    index = root / ".git" / "index"
    before = index.read_bytes()
    assert asyncio.run(git.is_modified(root)) is False
    assert (index.read_bytes(), (tmp_path / "monitor-ran").exists()) == (before, False)


def test_the_scripts_repository_counts_only_if_it_tracks_the_script(tmp_path):
    work = make_repository(tmp_path / "work")
    code = make_repository(tmp_path / "code")
    assert asyncio.run(git.find_commit(work, code / "train.py")).root == str(code)
    (code / "installed-tool").touch()
    assert asyncio.run(git.find_commit(work, code / "installed-tool")).root == str(work)


def test_without_a_repository_a_commit_or_git_nothing_is_known(tmp_path, monkeypatch):
    root = make_repository(tmp_path / "code")
    (empty := tmp_path / "empty").mkdir()
    assert asyncio.run(git.find_commit(empty, None)) is None
    run_git(empty, "init")
    assert asyncio.run(git.find_commit(empty, None)) is None
    monkeypatch.setenv("PATH", str(empty))
    assert (asyncio.run(git.find_commit(root, None)), asyncio.run(git.is_modified(root))) == (None, None)


def test_a_git_that_hangs_is_given_up(tmp_path, monkeypatch):
    monkeypatch.setattr(git, "_GIT", ("sh", "-c", "sleep 1000", "-"))
    monkeypatch.setattr(git, "TIMEOUT_S", 0.0)
    assert asyncio.run(git.is_modified(tmp_path)) is None


def test_packages_are_listed_as_an_import_finds_them(tmp_path):
    names = ["a/torch-2.6.0+cu124.dist-info", "a/Flash_Attn-2.7-py3.11.egg-info", "a/own.egg-info", "a/empty.egg-info"]
    for name in [*names, "b/torch-2.1.dist-info", "b/ruamel.yaml-0.18.dist-info", "b/torch"]:
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "a/own.egg-info/PKG-INFO").write_text("Name: own\nVersion: 0.1\n")
    (tmp_path / names[0] / "direct_url.json").write_text('{"url": "https://me:hunter2@example.org/torch.whl"}')
    packages = list_packages(str(tmp_path / folder) for folder in ("a", "missing.zip", "b"))
    assert packages == {"flash-attn": "2.7", "own": "0.1", "ruamel-yaml": "0.18", "torch": "2.6.0+cu124"}
