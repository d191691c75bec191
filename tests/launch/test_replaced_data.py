"""A repeated command asks before it continues a run on other data. No job starts."""

import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace
from tests.support.input_record import record_sources

from zrun.client import slurm_record
from zrun.core.errors import UsageError
from zrun.formats.inputs import record
from zrun.formats.inputs.comparison import is_just_written
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Ledger
from zrun.launch import runs
from zrun.launch.code_copies import providing, users
from zrun.launch.job_file import JobFile
from zrun.launch.repeats import changed_inputs
from zrun.launch.same_command import Command
from zrun.launch.start import cluster
from zrun.launch.start.continued import list_lasting_changes, note_allowed_code
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.migrations.input_records import read_inputs
from zrun.restart.inputs.hooks import select_inputs
from zrun.restart.inputs.launch_notes import LaunchNotes
from zrun.restart.inputs.recorder import InputRecorder, ProcessOrigin
from zrun.spec.job import JobSpec, spec_to_dict

SIZE = 3 << 20


class Project:
    def __init__(self, root):
        self.runs = root / "runs"
        self.runs.mkdir()
        self.data = root / "data.bin"
        self.data.write_bytes(b"a" * SIZE)
        os.utime(self.data, (1, 1))
        self.spec = JobSpec("train", ["train.py", "--data=data.bin"], workdir=str(root))

    def launch(self, kind=Command, *, opens=os.O_RDONLY, meanwhile=lambda: None, **options):
        """Return the choice. Its job `opens` the file with these flags, and is preempted."""
        origin = kind(self.runs, self.spec, **options)
        choice = origin.choose()
        self.folder = folder = choice.folder or runs.make_folder(self.runs, "train")
        runs.write_job(folder, spec_to_dict(self.spec), "", origin.slurm)
        origin.record(folder, **({} if kind is Command else {"is_new": choice.folder is None}))
        folder.node("a").mkdir(exist_ok=True)
        recorder = InputRecorder(ProcessOrigin(str(folder.node("a")), 0, 1, 1, 0), select_inputs(self.spec.run))
        notes = LaunchNotes(recorder, read_inputs(folder), self.spec.run)
        meanwhile()
        if opens is not None:
            notes.note_use("./data.bin", is_write=opens != os.O_RDONLY)
        folder.verdict_file.write_text(json.dumps({"state": "PREEMPTED", "script_checkpoint": {"step": 1}}))
        return choice

    def rewrite(self, content=b"b" * SIZE):
        self.data.write_bytes(content)
        os.utime(self.data, (1, 4e9))

    def resumes_silently(self, **options):
        first = self.folder
        choice = self.launch(**options)
        return (choice.folder, choice.warning) == (first, "")


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(slurm_job, "describe", lambda *_, **__: {})
    return Project(tmp_path)


def test_a_copy_with_a_new_time_is_no_change(project):
    project.launch()
    shutil.copyfile(project.data, "copy")
    shutil.move("copy", project.data)
    assert project.resumes_silently()


def test_a_file_that_the_job_writes_is_no_data(project):
    project.launch(opens=os.O_RDWR)
    project.rewrite()
    assert project.resumes_silently()


def test_a_checkpoint_that_the_job_has_read_and_saved_is_no_data(project):
    project.launch()
    project.rewrite()
    Ledger(project.folder.node("a"), 1, 0).append("written", path=str(project.data), kind=Kind.STATE, setup=False)
    assert project.resumes_silently()


@pytest.mark.parametrize("opens", [None, os.O_RDONLY], ids=["a database", "a download"])
def test_a_file_that_the_job_has_written_unseen_is_no_change(project, opens):
    project.launch(opens=opens, meanwhile=lambda: project.data.write_bytes(b"b"))
    assert project.resumes_silently()


def test_a_table_to_which_other_jobs_append_is_no_data(project):
    project.launch(opens=None)
    project.rewrite(b"a" * SIZE + b"row")
    assert project.resumes_silently()


def test_a_file_that_the_command_has_just_written_is_no_change(project):
    project.launch()
    project.rewrite()
    choice = changed_inputs.RunChoice(project.folder, "")
    assert (
        changed_inputs.check(
            choice, project.spec, time.time(), is_asked=False, is_by_slurm=False, written=[project.data]
        )
        == choice
    )


def test_a_run_without_the_record_resumes_as_before(project):
    project.launch()
    (project.folder.root / record.NAME).unlink()
    project.rewrite()
    assert project.resumes_silently()


@pytest.mark.parametrize("options", [{}, {"kind": JobFile}], ids=["command", "job file"])
@pytest.mark.parametrize("opens", [os.O_RDONLY, None], ids=["Python", "native code"])
@pytest.mark.parametrize("content", [b"a" * (SIZE - 1) + b"b", b"a"], ids=["content", "size"])
def test_replaced_data_needs_a_decision_once(project, options, opens, content):
    project.launch(opens=opens, **options)
    project.rewrite(content)
    with pytest.raises(UsageError, match=r"data\.bin was edited") as error:
        project.launch(**options)
    assert "--resume" in error.value.hint
    assert "--fresh" in error.value.hint
    assert "data.bin was edited" in project.launch(resume="", **options).warning
    assert project.resumes_silently(**options)


def test_data_that_was_replaced_before_the_job_was_cancelled_counts_too(project):
    project.launch()
    project.data.write_bytes(b"b")
    os.utime(project.data, (1, 1))
    with pytest.raises(UsageError):
        project.launch()
    assert project.launch(fresh=True).folder is None


@pytest.mark.parametrize("kind", [Command, JobFile])
def test_a_requeue_only_warns(project, kind):
    project.launch(kind, slurm=SlurmJob("7", 0, ""))
    project.rewrite()
    assert "data.bin was edited" in project.launch(kind, slurm=SlurmJob("7", 1, "")).warning


def test_a_replacement_container_only_warns(project, monkeypatch):
    project.launch()
    project.rewrite()
    monkeypatch.setattr(changed_inputs, "identify_container", lambda: "another")
    assert "data.bin was edited" in project.launch().warning


def test_an_accepted_edit_of_a_settings_file_resumes(project):
    project.launch()
    project.rewrite()
    project.spec = replace(project.spec, allow_changed=["code"])
    assert project.launch().folder is not None


def test_a_name_asks_for_the_resume(project):
    project.launch(named=True)
    project.rewrite()
    assert "data.bin was edited" in project.launch(named=True).warning


def read_as_rank(project, name, content):
    file = project.runs.parent / name
    file.write_bytes(content)
    os.utime(file, (1, 1))
    origin = ProcessOrigin(str(project.folder.node("a")), 0, 1, 1, 0)
    InputRecorder(origin, select_inputs(project.spec.run)).note_read(name)
    return file


@pytest.mark.parametrize(
    ("kind", "name", "before", "after", "asks"),
    [
        (JobFile, "train.py", b"SIGN = -1", b"SIGN = 1", True),
        (JobFile, "train.py", b"SIGN = 1", b"SIGN = 1  # up", False),
        (Command, "train.py", b"SIGN = 1", b"SIGN = 1  # up", False),
        (Command, "unnamed.npy", b"\0a", b"\0b", True),
    ],
)
def test_a_job_file_with_other_code_or_a_command_with_other_data_asks(project, kind, name, before, after, asks):
    project.launch(kind)
    file = read_as_rank(project, name, before)
    file.write_bytes(after)
    os.utime(file, (2, 2))
    if asks:
        with pytest.raises(UsageError, match=f"{name} was edited"):
            project.launch(kind)
        assert project.launch(kind, resume="").folder is not None
    else:
        assert project.resumes_silently(kind=kind)


def test_a_new_run_is_not_said_to_start_over_if_its_script_has_a_checkpoint(project):
    project.launch()
    read_as_rank(project, "train.py", b"SIGN = -1").write_text("SIGN = 1")
    checkpoint = project.runs.parent / "last.pt"
    checkpoint.touch()
    Ledger(project.folder.node("a"), 1, 0).append("written", path=str(checkpoint), kind=Kind.STATE, setup=False)
    choice = project.launch()
    assert choice.folder is None
    assert "train.py was edited; starting a new run" in choice.message


@pytest.mark.parametrize("at_launch", [[], ["code"]])
def test_allowed_code_lasts_only_if_the_run_was_launched_with_it(project, at_launch):
    project.spec = replace(project.spec, allow_changed=at_launch)
    project.launch()
    note_allowed_code(project.folder, {"allow_changed": ["code", "data"]})
    assert list_lasting_changes(project.folder, ["code", "data"]) == [*at_launch, "data"]


def is_written_by_command(project, name):
    return is_just_written(name, record.find_command_start(read_inputs(project.folder).entries))


@pytest.mark.parametrize("kind", ["BATCH", "interactive"])
def test_a_batch_script_is_found_although_slurm_does_not_say_when_it_began(project, monkeypatch, kind):
    project.launch()
    monkeypatch.delenv("SLURM_JOB_START_TIME", raising=False)
    Path("launch.py").write_text(
        "import pathlib, sys, time\n"
        "from zrun.launch.repeats.changed_inputs import JobSpec, RunFolder, record\n"
        "record(RunFolder(pathlib.Path(sys.argv[1])), JobSpec('train', ['train.py']), time.time())\n"
    )
    Path("settings.yaml").touch()
    time.sleep(0.05)  # a process's start is coarser than the clock
    script = ["sh", "-c", 'sleep 0.05; touch hostfile; "$0" launch.py "$1"; exit $?']
    subprocess.run([*script, sys.executable, project.folder.root], env={**os.environ, "ENVIRONMENT": kind}, check=True)
    assert is_written_by_command(project, "hostfile") == (kind == "BATCH")
    assert not is_written_by_command(project, "settings.yaml")


def test_a_task_of_srun_asks_slurm_when_its_batch_script_began(project, monkeypatch):
    monkeypatch.delenv("SLURM_JOB_START_TIME", raising=False)
    monkeypatch.setenv("ENVIRONMENT", "BATCH")
    monkeypatch.setenv("SLURM_STEP_ID", "0")
    monkeypatch.setattr(slurm_job, "describe", lambda *_, **__: {"RunTime": "00:01:00"})
    Path("hostfile").touch()
    os.utime("hostfile", (time.time() - 50,) * 2)
    project.launch(JobFile)
    assert is_written_by_command(project, "hostfile")
    assert not is_written_by_command(project, "data.bin")


def test_a_new_container_may_write_files_before_its_command(project, monkeypatch):
    Path("hostfile").touch()
    time.sleep(0.02)
    for container, is_new in (("first", False), ("first", False), ("second", True)):
        monkeypatch.setattr(changed_inputs, "identify_container", lambda container=container: container)
        project.launch(JobFile)
        assert is_written_by_command(project, "hostfile") == is_new
        assert not is_written_by_command(project, "data.bin")


@pytest.mark.parametrize("is_in_queue", [False, True])
def test_a_submission_accepts_no_edit_that_is_made_in_the_queue(project, is_in_queue):
    project.launch(JobFile)
    script = read_as_rank(project, "train.py", b"SIGN = -1")
    actions = [lambda: script.write_text("SIGN = 1"), slurm_record.locate(project.folder).touch]
    for action in reversed(actions) if is_in_queue else actions:
        action()
        time.sleep(0.02)  # a file's time is coarser than the clock
    submitted = changed_inputs.RunChoice(project.folder, "", is_submitted=True)
    choice = changed_inputs.check(submitted, project.spec, time.time(), is_asked=True, is_by_slurm=False)
    assert choice.is_requeue == is_in_queue


@pytest.mark.parametrize(("resume", "attach", "asks"), [(None, False, True), ("", False, False), (None, True, False)])
def test_a_standing_cluster_asks_about_a_repeated_job_file_too(project, monkeypatch, resume, attach, asks):
    project.launch(JobFile)
    read_as_rank(project, "train.py", b"SIGN = -1").write_text("SIGN = 1")
    client = MagicMock()
    run = {"name": "train", "job": project.folder.job, "state": "PREEMPTED", "run_dir": project.folder.root}
    client.jobs.return_value = [run]
    monkeypatch.setattr(cluster, "connect", lambda *_, **__: nullcontext(client))
    with pytest.raises(UsageError, match=r"train\.py was edited") if asks else nullcontext():
        cluster.submit_run(JobFile(project.runs, project.spec, resume=resume), "cluster", attach=attach, once="")
    assert client.send_command.called != asks


@pytest.mark.parametrize(
    ("container", "batch_job", "continues"),
    [("second", None, True), ("first", None, False), ("second", SlurmJob("8", 0, ""), False)],
)
def test_in_a_new_container_a_command_continues_in_its_copy_despite_an_edit(
    project, monkeypatch, container, batch_job, continues
):
    monkeypatch.setattr(changed_inputs, "identify_container", lambda: "first")
    Path("train.py").write_text("SIGN = -1")
    project.spec = replace(project.spec, copy_code=True)
    project.launch()
    copied = providing.for_new_run(project.spec, project.runs)
    users.release(Path(copied.code_copy.folder))
    runs.write_job(project.folder, spec_to_dict(copied), "")
    record_sources(project.folder, [Path(copied.code_copy.root, "train.py")])

    Path("train.py").write_text("SIGN = 1")
    monkeypatch.setattr(changed_inputs, "identify_container", lambda: container)
    choice = Command(project.runs, project.spec, batch_job).choose()
    assert (choice.folder, choice.is_requeue) == ((project.folder, True) if continues else (None, False))
