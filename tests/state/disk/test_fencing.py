"""Fencing of a checkpoint directory, on a full disk and against another job."""

import errno
import os
import shutil
from pathlib import Path

import pytest
from tests.support.state.checkpointer import Folder, Job, save, saved

from zrun.core.errors import CheckpointError
from zrun.formats.checkpoint.directory import claimed_resume_steps, scan
from zrun.state.checkpointer import Checkpointer
from zrun.state.disk import save as disk_save


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    return Folder(tmp_path / "checkpoints")


def full(handle: int) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def begun_anew(folder: Folder) -> Checkpointer:
    """Another job in the same folder, with --fresh."""
    made = folder.open(owner="other-2", claim=None, fresh=True, keep_last=1)
    made.restore(Job().train_state, "auto", {})
    made.claim(0)
    return made


def test_a_restart_on_a_full_disk_costs_no_checkpoint(folder: Folder, monkeypatch: pytest.MonkeyPatch) -> None:
    saved(folder, 50, 100)
    with monkeypatch.context() as disk:
        disk.setattr(os, "fsync", full)
        with pytest.raises(CheckpointError, match="disk full"):
            folder.open(2, claim=0)
    assert claimed_resume_steps(folder.path) == {1: 0}
    restored = folder.restore(Job(), attempt=3)
    assert restored.progress.step == 100
    save(folder.open(3, claim=100, keep_last=2), Job(), 110)
    assert [(f.step, f.state) for f in scan(folder.path)] == [(110, "complete"), (100, "complete")]


def test_an_attempt_that_continues_claims_a_full_disk_once_there_is_room(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = folder.open(1)
    save(first, Job(), 100)
    with monkeypatch.context() as disk:
        disk.setattr(os, "fsync", full)
        second = folder.open(2, claim=100)
        with pytest.raises(CheckpointError, match="disk full"):
            save(second, Job(), 110)
    assert any("no space for a claim file" in text for text in folder.warned)
    save(first, Job(), 120)  # nothing speaks against it yet
    save(second, Job(), 115)
    assert {f.step: f.state for f in scan(folder.path)} == {120: "overtaken", 115: "complete", 100: "complete"}
    assert not any("was removed" in text for text in folder.warned)
    with pytest.raises(CheckpointError, match="attempt 1 is not the newest"):
        save(first, Job(), 130)


def test_a_job_stops_writing_to_a_folder_where_another_started_fresh(folder: Folder) -> None:
    old = folder.open(1)
    save(old, Job(), 1000)
    new = begun_anew(folder)
    save(new, Job(), 0)
    with pytest.raises(CheckpointError, match=r"attempt 1 has lost .* another run has claimed it"):
        save(old, Job(), 1100)
    assert [f.step for f in scan(folder.path)] == [0]


def test_a_folder_taken_while_a_save_is_written_gets_no_checkpoint_of_the_old_job(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = folder.open(1)
    monkeypatch.setattr(disk_save, "reached", lambda point: point == "part" and begun_anew(folder))
    with pytest.raises(CheckpointError, match="another run has claimed it"):
        save(old, Job(), 1)
    assert scan(folder.path) == []


def test_a_folder_that_another_job_has_claimed_is_refused_before_it_has_a_checkpoint(folder: Folder) -> None:
    old = folder.open(1)
    for attempt in (1, 2):
        with pytest.raises(CheckpointError, match="another run, toy-1, has claimed") as caught:
            folder.open(attempt, owner="other-2")
        assert "--fresh" in str(caught.value)
    save(old, Job(), 100)
    assert [(f.step, f.state) for f in scan(folder.path)] == [(100, "complete")]


def test_an_emptied_checkpoint_folder_does_not_restart_from_step_0(folder: Folder) -> None:
    saved(folder, 100)
    mounted = folder.path.rename(folder.path.with_name("not-mounted"))
    folder.path.mkdir()
    with pytest.raises(CheckpointError, match=r"up to step 100 were saved in .*, which is empty now: is it mounted"):
        folder.restore(Job(), committed=100)
    assert not list(folder.path.iterdir())
    assert folder.restore(Job(), committed=100, fresh=True).progress is None
    folder.path.rmdir()
    mounted.rename(folder.path)
    assert folder.restore(Job(), committed=100).progress.step == 100


def test_deleted_checkpoints_do_not_restart_from_step_0(folder: Folder) -> None:
    saved(folder, 100, 200)
    for found in scan(folder.path):
        shutil.rmtree(str(found.path))
    with pytest.raises(CheckpointError, match=r"up to step 200 were .* were they deleted\? .*--fresh"):
        folder.restore(Job(), committed=200)
    assert folder.restore(Job(), committed=200, fresh=True).progress is None
    assert folder.restore(Job()).progress is None, "nothing had been saved"


@pytest.mark.parametrize("named", ["", "step-000500"])
def test_the_initial_checkpoint_is_found_again_after_a_fault_before_the_first_save(folder: Folder, named: str) -> None:
    job = saved(folder, 400, 500)[500]
    for attempt in (1, 2, 3):
        made = folder.open(attempt, owner="other-2", claim=None)
        here = Job(seed=9)
        restored = made.restore(here.train_state, str(folder.path / named), {})
        assert restored.progress is not None
        assert (restored.progress.step, restored.has_own_checkpoint, here.state()) == (500, False, job.state())
        made.claim(500)
        assert scan(folder.path) == [], "it was put away"
    save(made, here, 500)
    assert folder.restore(Job(), attempt=4, owner="other-2", resume=str(folder.path / named)).has_own_checkpoint
