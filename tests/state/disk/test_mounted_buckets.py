"""zrun's checkpoints in a directory that cannot rename folders."""

import errno

import pytest
import torch
from tests.support import buckets

from zrun.core.storage import read_lock
from zrun.formats.checkpoint import pins, pruning
from zrun.formats.checkpoint.directory import CONTROL, scan
from zrun.formats.checkpoint.export import new_directory
from zrun.formats.checkpoint.manifest import MANIFEST, read_outline
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.disk import commit


@pytest.fixture(params=buckets.KINDS)
def bucket(request, tmp_path, monkeypatch):
    buckets.mount(monkeypatch, tmp_path, request.param)
    return tmp_path


class Attempt:
    def __init__(self, directory, number=1, *, job="toy", back_to=None, **options):
        self.warnings = []
        self.model = torch.nn.Linear(1, 1, bias=False)
        self._state = TrainState(self.model)
        identity = {"job": job, "name": "toy", "attempt": number, "rank": 0, "world_size": 1, "seed": 0}
        self._checkpoints = Checkpointer(directory, **identity, warn=self.warnings.append, **options)
        if back_to:
            self._checkpoints.roll_back(back_to)
        progress = self._checkpoints.restore(self._state, "auto", {}).progress
        self.step = progress.step if progress else 0
        self._checkpoints.claim(self.step)

    def save(self, step, weight=0):
        self.model.weight.data.fill_(weight)
        return self._checkpoints.save(self._state, Progress(step), {}).path


def names(directory):
    return sorted(path.name for path in directory.glob("step-*"))


@pytest.mark.parametrize("kind", ["", "gcsfuse", "mountpoint"])
def test_the_probe_runs_before_the_training_and_leaves_nothing(tmp_path, kind):
    with pytest.MonkeyPatch.context() as monkeypatch:
        if kind:
            buckets.mount(monkeypatch, tmp_path, kind)
        Attempt(tmp_path)
    assert commit.commits_by_manifest(tmp_path) == bool(kind)
    assert [path.name for path in (tmp_path / CONTROL).iterdir()] == ["claim-1"]


def test_checkpoints_are_saved_pinned_pruned_and_restored(bucket):
    first = Attempt(bucket, keep_last=1)
    first.save(1)
    pins.pin(bucket, *scan(bucket), at="")
    first.save(2)
    first.save(3, weight=7)
    assert (names(bucket), first.warnings) == (["step-000001.attempt-1", "step-000003.attempt-1"], [])

    second = Attempt(bucket, 2)
    assert (second.step, second.model.weight.item()) == (3, 7)


def test_a_step_that_is_saved_again_replaces_the_earlier_one_unless_that_is_being_read(bucket):
    attempt = Attempt(bucket)
    with read_lock.lock_shared(attempt.save(1, weight=1)):
        attempt.save(1, weight=2)
        assert len(names(bucket)) == 2

    second = Attempt(bucket, 2)
    assert second.model.weight.item() == 2
    second.save(1)
    assert names(bucket) == ["step-000001.attempt-2"]


def test_a_save_stays_if_the_deletion_of_the_one_that_it_replaces_fails(bucket, monkeypatch):
    def fail_halfway(_directory, entry):
        (entry / MANIFEST).unlink()
        raise OSError(errno.EIO, "Input/output error")

    attempt = Attempt(bucket)
    attempt.save(1)
    monkeypatch.setattr(pruning, "remove", fail_halfway)
    path = attempt.save(1)
    assert [checkpoint.path for checkpoint in scan(bucket)] == [path]


@pytest.mark.parametrize("leaves_empty_manifest", [False, True])
def test_an_unfinished_save_is_invisible_and_swept(bucket, leaves_empty_manifest):
    manifest = Attempt(bucket).save(1) / MANIFEST
    manifest.unlink()
    if leaves_empty_manifest:
        manifest.touch()
    assert scan(bucket) == []
    assert (Attempt(bucket, 2).step, names(bucket)) == (0, [])


def test_a_second_commit_of_a_folder_changes_nothing(bucket):
    path = Attempt(bucket).save(1)
    before = (path / MANIFEST).stat().st_mtime_ns
    assert commit.publish(path, read_outline(path), pytest.fail) == path
    assert (path / MANIFEST).stat().st_mtime_ns == before


def test_a_rank_creates_the_folder_that_its_node_does_not_see_yet(tmp_path, monkeypatch):
    buckets.mount(monkeypatch, tmp_path, "mountpoint")
    monkeypatch.setattr(commit, "begin", lambda directory, *_: commit.folder_for(directory, 1, 1))
    Attempt(tmp_path).save(1)
    assert Attempt(tmp_path, 2).step == 1


@pytest.mark.parametrize(("options", "moved"), [({"back_to": 1}, [2]), ({"job": "other", "fresh": True}, [2, 1])])
def test_checkpoints_are_moved_aside_intact(bucket, options, moved):
    first = Attempt(bucket)
    first.save(1)
    first.save(2)
    Attempt(bucket, 2, **options)

    (aside,) = {path.parent for path in (bucket / CONTROL).glob("*/step-*")}
    assert [checkpoint.step for checkpoint in scan(aside) if checkpoint.state == "complete"] == moved
    assert len(names(bucket)) == 2 - len(moved)


def test_an_export_gets_its_name(bucket):
    with new_directory(bucket / "export", 0) as folder:
        (folder / "model").mkdir()
        (folder / "model" / "weights").write_text("trained")
    assert (bucket / "export" / "model" / "weights").read_text() == "trained"
    assert [path.name for path in bucket.iterdir()] == ["export"]
