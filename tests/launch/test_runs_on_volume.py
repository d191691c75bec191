"""A run is kept inside `checkpoint.dir` if ./runs would end with its container, and a replacement continues it."""

import errno
import fcntl
import json
import os
import shutil
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from tests.support.input_record import record_sources

from zrun.core.errors import UsageError
from zrun.formats.checkpoint.manifest import Manifest
from zrun.launch import runs, runs_on_volume
from zrun.launch.same_command import Command
from zrun.launch.start import adoption
from zrun.launch.supervisor.files import hold_lock
from zrun.spec.job import JobSpec, spec_to_dict


class Container:
    def __init__(self, top):
        self.default = top / "root/runs"
        self.directory = top / "volume/llama"
        self.runs = self.directory / ".zrun/runs"
        self.spec = JobSpec("train", ["train.py"])
        self.spec = self.with_checkpoint(dir=str(self.directory))

    def with_checkpoint(self, **fields):
        return replace(self.spec, checkpoint=replace(self.spec.checkpoint, **fields))

    def choose_folder(self, spec=None, resume=None):
        return runs_on_volume.choose_folder(self.default, spec or self.spec, resume)

    def choose(self, spec=None, **options):
        return Command(self.runs, spec or self.spec, **options).choose()

    def leave_run(self, state, *, has_saved=True, parent=None, **verdict):
        folder = runs.make_folder(parent or self.runs, "train")
        runs.write_job(folder, spec_to_dict(self.spec), "")
        Command(parent or self.runs, self.spec).record(folder)
        folder.verdict_file.write_text(json.dumps({"state": state} | verdict))
        if has_saved:
            manifest = Manifest(folder.job, "train", 1, 5, None, 2, "ddp", "2026-01-01T00:00:00Z", [], {}, {})
            (self.directory / "step-000005").mkdir()
            (self.directory / "step-000005/manifest.json").write_text(manifest.to_json())
        return folder


@pytest.fixture
def container(tmp_path, monkeypatch):
    monkeypatch.setattr(runs_on_volume, "ends_with_container", lambda path: path.is_relative_to(tmp_path / "root"))
    return Container(tmp_path)


def test_runs_go_to_the_volume_only_if_they_would_be_lost(container, tmp_path):
    assert container.choose_folder() == container.runs
    assert runs_on_volume.choose_folder(tmp_path / "volume/runs", container.spec, None) is None
    for directory in ("checkpoints", "s3://bucket/llama", str(tmp_path / "root/checkpoints")):
        assert container.choose_folder(container.with_checkpoint(dir=directory)) is None
    assert container.choose_folder(container.with_checkpoint(resume="never")) is None
    assert container.choose_folder(replace(container.spec, observe=True)) is None
    assert list(container.runs.parent.iterdir()) == []


def test_a_volume_without_locks_gets_no_runs(container, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", refuse)
    assert container.choose_folder() is None


def test_a_volume_with_fixed_modes_gets_no_runs(container, monkeypatch):
    real_open = os.open
    monkeypatch.setattr(os, "open", lambda path, flags, _mode=0: real_open(path, flags, 0o644))
    umask = os.umask(0)
    try:
        assert container.choose_folder() is None
    finally:
        os.umask(umask)


def test_a_run_that_has_begun_in_this_container_stays_there(container):
    folder = container.leave_run("PREEMPTED", parent=container.default)
    assert container.choose_folder() is None
    other = container.with_checkpoint(dir=str(container.directory.with_name("other")))
    assert container.choose_folder(other) is not None
    assert container.choose_folder(other, resume=folder.job) is None


@pytest.mark.parametrize("named", [False, True])
@pytest.mark.parametrize("state", ["RUNNING", "PREEMPTED", "FAILED", "STOPPED"])
def test_whatever_was_adopted_resumes_even_with_a_patched_image(container, tmp_path, state, named):
    folder = container.leave_run(state)
    script = tmp_path / "train.py"
    script.write_text("old")
    record_sources(folder, [script])
    script.write_text("patched")

    choice = container.choose(named=named)
    assert (choice.folder, choice.is_implicit_resume) == (folder, False)
    assert choice.is_requeue != named  # the ranks then judge the edit
    assert container.choose(fresh=True).folder is None
    assert container.choose(replace(container.spec, run=["train.py", "--lr=2"])).folder is None


def test_a_run_that_has_succeeded_is_not_resumed(container):
    folder = container.leave_run("SUCCEEDED", has_saved=False)
    assert container.choose().folder is None
    with pytest.raises(UsageError, match="nothing to resume"):
        container.choose(resume=folder.job)


def test_the_scripts_own_saves_are_resumed_or_named(container):
    saves = {"script_checkpoint": {"step": 20}, "checkpoints": [{"step": 21, "tier": "memory"}]}
    killed = container.leave_run("RUNNING", has_saved=False, **saves)
    assert container.choose().folder == killed
    killed.verdict_file.write_text(json.dumps({"state": "FAILED", "script_checkpoint": {"step": 20}}))
    choice = container.choose()
    assert choice.folder is None
    assert f"--resume={killed.job}" in choice.message


def test_deleting_the_checkpoints_starts_over(container):
    container.leave_run("PREEMPTED", checkpoints=[{"step": 5, "tier": "disk"}])
    shutil.rmtree(container.directory / "step-000005")
    choice = container.choose()
    assert choice.folder is None
    assert "were deleted" in choice.message


def test_a_command_that_cannot_use_the_runs_there_adopts_the_checkpoints(container, monkeypatch):
    monkeypatch.setattr(adoption, "_wait_until_unused", lambda *_: None)  # this process has made the first run too
    folder = container.leave_run("PREEMPTED")
    assert Command(container.default, container.spec).choose().folder.root == container.default / folder.job


@pytest.mark.parametrize(
    ("state", "ends_at", "end", "outcome"),
    [
        ("RUNNING", 20, "PREEMPTED", "resumes"),
        ("STOPPING", 500, "PREEMPTED", "resumes"),
        ("STOPPING", 20, "SUCCEEDED", "ends"),
        ("RUNNING", 500, "PREEMPTED", "refuses"),
    ],
)
def test_a_replacement_waits_for_the_old_container(container, monkeypatch, state, ends_at, end, outcome):
    folder = container.leave_run(state)
    lock = hold_lock(folder)
    clock = SimpleNamespace(now=0)

    def sleep(_):
        clock.now += 10
        if clock.now >= ends_at:
            folder.verdict_file.write_text(json.dumps({"state": end}))

    monkeypatch.setattr(adoption, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    try:
        if outcome == "refuses":
            with pytest.raises(UsageError, match="still using"):
                container.choose()
        else:
            choice = container.choose()
            assert (choice.folder, choice.needs_no_start, clock.now) == (folder, outcome == "ends", ends_at)
    finally:
        os.close(lock)
