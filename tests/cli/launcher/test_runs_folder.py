"""Where run directories go, and that they keep out of the project's way."""

import subprocess

import pytest

from zrun.cli.commands.running.launch import choose_runs_folder
from zrun.launch import runs


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def test_an_unusable_default_falls_back_to_one_folder_per_project(project, tmp_path, capsys):
    (other := tmp_path / "elsewhere" / "project").mkdir(parents=True)
    for folder in (project, other):
        (folder / "runs").touch()  # permissions would not stop root
    chosen = choose_runs_folder(project, None)
    assert chosen.is_relative_to(tmp_path / "state")
    assert str(chosen) in capsys.readouterr().err
    assert chosen == choose_runs_folder(project, None) != choose_runs_folder(other, None)
    assert choose_runs_folder(project, project / "runs") == project / "runs"


def test_other_programs_entries_are_mentioned_once(project, capsys):
    runs.make_folder(choose_runs_folder(project, None), "train")
    assert (choose_runs_folder(project, None), capsys.readouterr().err) == (project / "runs", "")
    (project / "runs" / "exp1").mkdir()
    for _ in range(2):
        choose_runs_folder(project, None)
    assert capsys.readouterr().err.count("--run-dir") == 1


def test_git_ignores_a_run_but_not_its_neighbours(project):
    runs.write_job(runs.make_folder(project / "runs", "train"), {}, "")
    (project / "runs" / "results.txt").touch()
    subprocess.run(["git", "init", "-q"], cwd=project, check=True)
    found = subprocess.check_output(["git", "status", "--porcelain", "-uall"], cwd=project, text=True)
    assert found == "?? runs/results.txt\n"
