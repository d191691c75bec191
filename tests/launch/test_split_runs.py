"""In a project with fixed modes, a run keeps its records in the state folder, and its checkpoints in the project."""

import json
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from zrun.cli.commands.running.launch import choose_runs_folder
from zrun.cli.housekeeping.removal import plan_removal
from zrun.client import runs_folder
from zrun.core import split_runs
from zrun.formats.checkpoint.manifest import Manifest
from zrun.launch import command_record, lost_runs, runs
from zrun.launch.same_command import Command
from zrun.launch.start import adoption
from zrun.launch.supervisor import run_lease
from zrun.spec.job import JobSpec, spec_to_dict

SPEC = JobSpec("train", ["train.py"])


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(runs_folder, "has_fixed_modes", lambda folder: folder.is_relative_to(tmp_path / "bucket"))
    monkeypatch.setattr(adoption, "_wait_until_unused", lambda *_: None)  # this process has made the first run too
    (tmp_path / "bucket").mkdir()
    return tmp_path / "bucket"


def launch(project, spec=SPEC, *, step=5):
    runs_dir = choose_runs_folder(project, None)
    folder = runs.make_folder(runs_dir, spec.name)
    runs.write_job(folder, spec_to_dict(spec), "")
    Command(runs_dir, spec).record(folder)
    folder.verdict_file.write_text(json.dumps({"state": "PREEMPTED"}))
    if step:
        checkpoint = split_runs.locate_for_writing(spec.checkpoint.dir, folder.root) / f"step-{step:06d}"
        checkpoint.mkdir()
        manifest = Manifest(folder.job, "train", 1, step, None, 2, "ddp", "2026-01-01T00:00:00Z", [], {}, {})
        (checkpoint / "manifest.json").write_text(manifest.to_json())
    return folder


def choose_in_new_container(project, spec=SPEC, **options):
    shutil.rmtree(project.parent / "state")
    return Command(choose_runs_folder(project, None), spec, **options).choose().folder


@pytest.mark.parametrize("directory", ["checkpoints", "saves/llama"])
def test_only_the_checkpoints_are_in_the_project(project, capsys, directory):
    folder = launch(project, replace(SPEC, checkpoint=replace(SPEC.checkpoint, dir=directory)))
    assert "warning" in capsys.readouterr().err
    assert folder.token.is_relative_to(project.parent / "state")
    in_project = project / "runs" / folder.job / directory / "step-000005"
    assert (folder.root / directory / "step-000005").resolve() == in_project
    assert {path.name for path in project.rglob("*.*") if path.is_file()} == {
        "command.json",
        "command.lock",
        "manifest.json",
    }


@pytest.mark.parametrize("directory", ["/volume/llama", "s3://bucket/llama"])
def test_a_checkpoint_dir_outside_the_run_stays(project, directory):
    folder = launch(project)
    assert str(split_runs.locate_for_writing(directory, folder.root)) == directory


def test_other_runs_stay_whole(project):
    assert choose_runs_folder(project, project / "runs") == project / "runs"
    assert choose_runs_folder(project, None, has_token=False) == project / "runs"
    assert choose_runs_folder(project.parent, None) == project.parent / "runs"
    assert not (project.parent / "state").exists()


@pytest.mark.parametrize("home", ["bucket/home", "file/home"])
def test_a_home_that_is_no_better_gives_way_to_a_temporary_folder(project, monkeypatch, home):
    (project.parent / "file").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(project.parent / home))
    folder = launch(project)
    assert folder.root.relative_to(project.parent).parts[0].startswith("zrun-state-")
    assert (project / "runs" / folder.job / "checkpoints/step-000005").is_dir()


def test_a_node_with_its_own_run_directory_leaves_the_checkpoints_to_the_first(project):
    own_root = choose_runs_folder(project, None) / "train-0a1b2c"
    assert split_runs.locate_for_writing("checkpoints", own_root) == own_root / "checkpoints"


def test_the_lease_is_beside_the_checkpoints(project, monkeypatch):
    monkeypatch.setattr(run_lease, "is_network", lambda path: path.is_relative_to(project))
    folder = launch(project)
    assert [name.parent for name in run_lease.LeaseNames.of(folder).all] == [folder.checkpoints.resolve() / ".zrun"]


def test_a_new_container_continues_the_commands_last_run(project):
    other_spec = replace(SPEC, run=["train.py", "--lr=2"])
    first = launch(project)
    last = launch(project)
    other = launch(project, other_spec)
    assert choose_in_new_container(project) == last
    assert choose_in_new_container(project, other_spec) == other
    assert choose_in_new_container(project, resume=first.job) == first
    assert choose_in_new_container(project, fresh=True) is None
    assert choose_in_new_container(project, replace(SPEC, run=["train.py", "--lr=3"])) is None


def test_no_run_is_continued_once_the_command_has_succeeded(project):
    launch(project)
    command_record.withdraw(succeeded := launch(project))
    assert (succeeded.checkpoints / "step-000005").is_dir()
    assert choose_in_new_container(project) is None


def test_a_new_run_is_told_of_checkpoints_without_records(project):
    earlier = launch(project)
    new = launch(project, step=0)
    assert lost_runs.describe_left_checkpoints(new, SPEC) == ""
    directory = earlier.checkpoints.resolve()
    shutil.rmtree(earlier.root)
    assert f"checkpoint.resume={directory}" in lost_runs.describe_left_checkpoints(new, SPEC)


def test_a_run_that_has_saved_nothing_leaves_nothing(project):
    command_record.withdraw(launch(project, step=0))
    assert not list((project / "runs").iterdir())


def test_removal_deletes_the_checkpoints_unless_they_are_pinned(project):
    pinned = launch(project)
    (pin := Path(pinned.checkpoints, ".zrun/pins/step-000005.json")).parent.mkdir()
    pin.touch()
    plain = launch(project)
    assert plan_removal(pinned).execute() + plan_removal(plain).execute() == []
    assert (pinned.checkpoints / "step-000005/manifest.json").exists()
    assert [path.name for path in (project / "runs").iterdir()] == [pinned.job]
    assert not plain.root.exists()
