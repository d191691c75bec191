"""A run continues where it lies now, and a copy leaves its original alone."""

import errno
import json
import shutil

import pytest
from msgspec.structs import replace
from tests.support.failing_lookups import fail_folder
from tests.support.input_record import record_result, record_sources

from zrun.core.errors import UsageError
from zrun.core.moves import Move
from zrun.core.run_dir import RunFolder
from zrun.formats.script_saves.ledger import Ledger
from zrun.launch import moved_runs, runs
from zrun.launch.same_command import Command
from zrun.launch.start.continued import prepare_resume
from zrun.migrations.input_records import read_inputs
from zrun.spec.job import Checkpoint, JobSpec, spec_to_dict


def job_in(project, checkpoints="checkpoints"):
    return JobSpec("train", ["train.py"], workdir=str(project), checkpoint=Checkpoint(dir=str(checkpoints)))


def leave_run(project, checkpoints="checkpoints", runs_dir=None):
    """Leave a preempted run that has read train.py, and has saved in out/ and beside the project."""
    spec = job_in(project, checkpoints)
    (project / "out").mkdir(parents=True)
    (project / "train.py").write_text("pass")
    folder = runs.make_folder(runs_dir or project / "runs", "train")
    runs.write_job(folder, spec_to_dict(spec), "")
    Command(folder.root.parent, spec).record(folder)
    folder.verdict_file.write_text(json.dumps({"state": "PREEMPTED"}))
    folder.events.write_text(json.dumps({"event": "Submitted", "run_dir": str(folder.root)}))
    record_sources(folder, [project / "train.py"], project / "out")
    folder.node("a").mkdir()
    for path in (project / "out/last.pt", project.parent / "results/last.pt"):
        Ledger(folder.node("a"), 1, 0).append("saved", path=str(path))
    return folder


def saves_of(folder):
    return [entry["path"] for entry in Ledger(folder.node("a"), 2, 0).read()]


def contents_of(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("/a/b", "/a/b/c"),
        ("--out=/a/b/x /a/b/train.py:12", "--out=/a/b/c/x /a/b/c/train.py:12"),
        ("/lib:/a/b:/a/b/src", "/lib:/a/b/c:/a/b/c/src"),
        ("/a/b2 /x/a/b /a/b.old s3://a/b", "/a/b2 /x/a/b /a/b.old s3://a/b"),
        ("/a/b/c/x", "/a/b/c/x"),
    ],
)
def test_only_whole_paths_are_translated_and_only_once(text, expected):
    assert Move("/a/b", "/a/b/c").apply({text: [text, 1]}) == {expected: [expected, 1]}


@pytest.mark.parametrize("carry", [shutil.move, shutil.copytree])
def test_the_same_command_continues_in_the_new_place(tmp_path, carry):
    old = tmp_path / "old"
    new = tmp_path / "new"
    original = leave_run(old)
    original.resume_audit_dir.mkdir()
    (original.resume_audit_dir / "result-0a9740f1").write_text(str(old / "log.txt"))  # as release 0.11.0 wrote it
    record_result(original, old / "scores.csv")
    carry(old, new)
    before = contents_of(old)

    folder = Command(new / "runs", job_in(new)).choose().folder
    assert folder == RunFolder(new / "runs" / original.job)
    prepare_resume(folder, spec_to_dict(job_in(new)), {})
    assert saves_of(folder) == [str(new / "out/last.pt"), str(tmp_path / "results/last.pt")]
    assert read_inputs(folder).results == {str(new / "log.txt"), str(new / "scores.csv")}
    assert read_inputs(folder).paths == [str(new / "train.py"), str(new / "out")]
    assert json.loads(folder.resume_request.read_text())["moved"] == {"old": str(old), "new": str(new)}
    assert moved_runs.find_move(folder) is None
    assert contents_of(old) == before


@pytest.mark.parametrize("change", ["train.py was edited", "out was deleted"])
def test_a_copy_that_was_changed_starts_over(tmp_path, change):
    leave_run(tmp_path / "old")
    new = shutil.copytree(tmp_path / "old", tmp_path / "new")
    if "edited" in change:
        (new / "train.py").write_text("another = True")
    else:
        (new / "out").rmdir()
    choice = Command(new / "runs", job_in(new)).choose()
    assert choice.folder is None
    assert f"{new}/{change}" in choice.message


def test_a_run_that_has_moved_alone_keeps_its_project(tmp_path):
    project = tmp_path / "project"
    job = leave_run(project).job
    (tmp_path / "scratch").mkdir()
    folder = RunFolder(shutil.move(project / "runs", tmp_path / "scratch/runs") / job)
    assert moved_runs.translate(folder, str(project)) == str(project)
    prepare_resume(folder, spec_to_dict(job_in(project)), {})
    assert saves_of(folder)[0] == str(project / "out/last.pt")


def test_a_volume_that_is_mounted_elsewhere_takes_everything_along(tmp_path):
    old = tmp_path / "volume"
    new = tmp_path / "mount"
    job = leave_run(old / "project", old / "llama", old / "llama/.zrun/runs").job
    old.rename(new)
    old.mkdir()
    spec = job_in(new / "project", new / "llama")
    folder = Command(new / "llama/.zrun/runs", spec).choose().folder
    assert folder.job == job
    assert moved_runs.translate(folder, spec_to_dict(job_in(old / "project", old / "llama"))) == spec_to_dict(spec)
    prepare_resume(folder, spec_to_dict(spec), {})
    assert saves_of(folder) == [str(new / "project/out/last.pt"), str(new / "results/last.pt")]


def test_another_working_directory_is_still_another_command(tmp_path):
    folder = leave_run(tmp_path / "project")
    other = replace(job_in(tmp_path / "project"), workdir=str(tmp_path))
    assert Command(folder.root.parent, other).choose().folder is None


def test_a_copy_may_not_share_the_originals_checkpoints(tmp_path):
    (checkpoints := tmp_path / "checkpoints").mkdir()
    original = leave_run(tmp_path / "old", checkpoints)
    new = shutil.copytree(tmp_path / "old", tmp_path / "new")
    copy = RunFolder(new / "runs" / original.job)
    before = contents_of(tmp_path)
    with pytest.raises(UsageError, match="is a copy of"):
        prepare_resume(copy, spec_to_dict(job_in(new, checkpoints)), {})
    assert contents_of(tmp_path) == before

    shutil.rmtree(original.root)
    prepare_resume(copy, spec_to_dict(job_in(new, checkpoints)), {})
    assert saves_of(copy)[0] == str(new / "out/last.pt")


@pytest.mark.parametrize("code", [errno.EACCES, errno.ESTALE])
def test_a_copy_continues_although_its_original_cannot_be_read(tmp_path, monkeypatch, code):
    job = leave_run(tmp_path / "old").job
    new = shutil.copytree(tmp_path / "old", tmp_path / "new")
    fail_folder(monkeypatch, tmp_path / "old", code)
    folder = Command(new / "runs", job_in(new)).choose().folder
    assert folder == RunFolder(new / "runs" / job)
    prepare_resume(folder, spec_to_dict(job_in(new)), {})
    assert saves_of(folder)[0] == str(new / "out/last.pt")


def test_it_may_not_share_that_originals_checkpoints_either(tmp_path, monkeypatch):
    (checkpoints := tmp_path / "checkpoints").mkdir()
    job = leave_run(tmp_path / "old", checkpoints).job
    new = shutil.copytree(tmp_path / "old", tmp_path / "new")
    fail_folder(monkeypatch, tmp_path / "old", errno.EACCES)
    with pytest.raises(UsageError, match="is a copy of"):
        prepare_resume(RunFolder(new / "runs" / job), spec_to_dict(job_in(new, checkpoints)), {})


def test_a_link_to_the_run_is_no_copy(tmp_path):
    (checkpoints := tmp_path / "checkpoints").mkdir()
    original = leave_run(tmp_path / "project", checkpoints)
    (tmp_path / "link").symlink_to(tmp_path / "project")
    folder = RunFolder(tmp_path / "link/runs" / original.job)
    prepare_resume(folder, spec_to_dict(job_in(tmp_path / "project", checkpoints)), {})
    assert saves_of(folder)[0] == str(tmp_path / "project/out/last.pt")
