"""In a project with fixed modes, a run keeps its records in the state folder, and its checkpoints in the project."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.launch.sweeps import Project

from zrun.cli.commands.running.in_front import leave_resume_to_launches
from zrun.cli.commands.running.launch import choose_runs_folder
from zrun.cli.housekeeping.removal import plan_removal
from zrun.cli.launcher.ending import find_better_hint
from zrun.client import runs_folder
from zrun.client.lookup import Target
from zrun.core import split_runs
from zrun.core.errors import NotAllowedError, UsageError
from zrun.core.run_dir import RunFolder
from zrun.formats.checkpoint.manifest import Manifest
from zrun.launch import command_record, holders, lost_runs, node_access, runs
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
        save(folder, spec, step)
    return folder


def save(folder, spec, step):
    checkpoint = split_runs.locate_for_writing(spec.checkpoint.dir, folder.root) / f"step-{step:06d}"
    checkpoint.mkdir()
    manifest = Manifest(folder.job, spec.name, 1, step, None, 2, "ddp", "2026-01-01T00:00:00Z", [], {}, {})
    (checkpoint / "manifest.json").write_text(manifest.to_json())


def command_in_new_container(project, spec=SPEC, **options):
    shutil.rmtree(project.parent / "state")
    return Command(choose_runs_folder(project, None), spec, **options)


def choose_in_new_container(project, spec=SPEC, **options):
    return command_in_new_container(project, spec, **options).choose().folder


def hold_lease_elsewhere(folder, monkeypatch):
    monkeypatch.setattr(run_lease, "is_network", lambda path: "bucket" in path.parts)
    (name,) = run_lease.LeaseNames.of(folder).all
    name.with_name(f"{name.name}.1").touch()
    assert holders.has_lease(folder, SPEC.checkpoint.dir)


@pytest.mark.parametrize("directory", ["checkpoints", "saves/llama"])
def test_only_the_checkpoints_are_in_the_project(project, capsys, directory):
    folder = launch(project, replace(SPEC, checkpoint=replace(SPEC.checkpoint, dir=directory)))
    assert "warning" in capsys.readouterr().err
    assert folder.token.is_relative_to(project.parent / "state")
    in_project = project / "runs" / folder.job / directory / "step-000005"
    assert (folder.root / directory / "step-000005").resolve() == in_project
    assert {path.name for path in project.rglob("*.*") if path.is_file()} == {
        ".gitignore",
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


def test_resume_in_a_new_container_continues_the_commands_last_run(project):
    other_spec = replace(SPEC, run=["train.py", "--lr=2"])
    first = launch(project)
    last = launch(project)
    other = launch(project, other_spec)
    assert choose_in_new_container(project, resume="") == last
    assert choose_in_new_container(project, other_spec, resume="") == other
    assert choose_in_new_container(project, resume=first.job) == first
    assert choose_in_new_container(project, fresh=True) is None
    assert choose_in_new_container(project, replace(SPEC, run=["train.py", "--lr=3"]), resume="") is None


@pytest.mark.parametrize("named", [False, True])
def test_a_new_container_continues_no_run_unasked(project, named):
    """Nothing in the project tells a preempted run from a stopped one, or shows that the script was edited."""
    earlier = launch(project)
    choice = command_in_new_container(project, named=named).choose()
    assert choice.folder is None
    assert f"--resume={earlier.job}" in choice.message


def test_a_commands_job_keeps_resume_only_for_its_own_lost_run(project):
    spec = replace(SPEC, once_per_node=True)
    folder = launch(project, spec)
    of_launch = launch(project, replace(SPEC, name="train-stage"))
    for given, kept in [("", ""), (folder.job, folder.job), (of_launch.job, None)]:
        assert leave_resume_to_launches(command_in_new_container(project, spec, resume=given)).resume == kept


@pytest.mark.parametrize(("option", "how"), [(None, "new"), ("", "resumed"), ("{job}", "resumed")])
def test_resume_reaches_the_launch_that_has_lost_the_run(project, option, how):
    sweep = Project(project)
    sweep.runs = choose_runs_folder(sweep.workdir, None)
    sweep.begin()
    earlier = sweep.train("a", ["--lr=1"], state="PREEMPTED")
    save(RunFolder(sweep.runs / earlier.job), earlier.spec, 5)
    shutil.rmtree(sweep.runs / earlier.job)
    sweep.begin(**({} if option is None else {"resume": option.format(job=earlier.job)}))
    assert sweep.train("b", ["--lr=2"]).how == "new"
    assert sweep.train("a", ["--lr=1"]).how == how


def test_resume_tells_the_members_of_a_sweep_apart(project, monkeypatch):
    folders = {}
    for seed in "12":
        monkeypatch.setenv("SEED", seed)
        folders[seed] = launch(project)
    for seed, folder in folders.items():
        monkeypatch.setenv("SEED", seed)
        command = command_in_new_container(project, resume="")
        assert command.choose().folder == folder
        command.record(folder)


@pytest.mark.parametrize("step", [0, 5])
def test_a_job_beside_a_live_one_neither_waits_nor_deletes_its_record(project, monkeypatch, step):
    first = launch(project, step=step)
    directory = first.checkpoints.resolve()
    if step:  # a job's lease appears only some seconds after its record
        hold_lease_elsewhere(first, monkeypatch)
    monkeypatch.setattr(holders, "wait_for_release", lambda *_: pytest.fail("waited for the first job"))
    assert choose_in_new_container(project) is None
    launch(project)
    assert adoption.read_record(directory).folder == first
    if step:
        with pytest.raises(UsageError, match="several runs"):
            choose_in_new_container(project, resume="")


def test_resume_of_a_live_run_advises_no_checkpoint_dir(project, monkeypatch):
    launch(project)
    monkeypatch.setattr(holders, "wait_for_release", lambda *_: False)
    with pytest.raises(UsageError, match="still using") as error:
        choose_in_new_container(project, resume="")
    assert "leave out --resume" in error.value.hint


def test_no_message_promises_that_trainer_resumes_in_a_new_container(project, monkeypatch):
    folder = launch(project)
    target = Target(folder.job, "train", folder)
    verdict = {"state": "PREEMPTED", "hint": "run the same command to resume", "checkpoints": [{"step": 5}]}
    monkeypatch.setattr(lost_runs, "ends_with_container", lambda _: False)
    assert find_better_hint(target, verdict) is None

    monkeypatch.setattr(lost_runs, "ends_with_container", lambda _: True)
    (warning,) = lost_runs.find_warnings(folder.root.parent, is_chosen=False)
    assert "cannot resume Trainer or Lightning" in warning
    assert "another volume that has private modes" in warning
    assert find_better_hint(target, verdict).startswith("in this container, run the same command to resume. A new")
    assert "Trainer and Lightning start over" in command_in_new_container(project, resume="").choose().message


def test_nodes_without_a_token_learn_of_the_fixed_modes(project):
    with pytest.raises(NotAllowedError) as error:
        node_access.JoinWatch(SPEC, None, ["b"]).raise_if_locked_out(choose_runs_folder(project, None))
    assert "fixed modes" in error.value.hint
    assert "ZRUN_TOKEN" in error.value.hint
    assert "shared directory" not in error.value.hint


def test_git_ignores_the_checkpoints(project):
    launch(project)
    (project / "train.py").touch()
    subprocess.run(["git", "init", "-q", project], check=True)
    assert subprocess.check_output(["git", "status", "--porcelain"], cwd=project, text=True) == "?? train.py\n"


def test_no_run_is_continued_once_the_command_has_succeeded(project):
    launch(project)
    command_record.withdraw(succeeded := launch(project))
    assert (succeeded.checkpoints / "step-000005").is_dir()
    assert choose_in_new_container(project, resume="") is None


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
    assert (project / "runs" / pinned.job / ".gitignore").exists()
    assert [path.name for path in (project / "runs").iterdir()] == [pinned.job]
    assert not plain.root.exists()
