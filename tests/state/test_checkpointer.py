"""Saving and restoring on one rank: the directory layout, skipped checkpoints and errors."""

import errno
import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.state.checkpointer import Folder, Job, save, saved

from zrun.core.errors import CheckpointError
from zrun.formats.checkpoint.directory import CONTROL, scan, unmark_damaged
from zrun.formats.checkpoint.verify import verify
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.disk import commit
from zrun.state.disk.fencing import FencingToken
from zrun.state.disk.write_errors import DiskFullError, explain_error
from zrun.state.tensors.reader import CheckpointReader

PROGRAM = Path(__file__).with_name("killed_program.py")


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    return Folder(tmp_path / "checkpoints")


def test_what_was_saved_is_restored_in_place(folder: Folder) -> None:
    job = Job(steps=3)
    made = folder.open()
    progress = Progress(3, {"epoch": 1}, "e0-s3", {"tokens": 1.5}, ["e0-s1"], "ddp")
    done = made.save(job.train_state, progress, {"data": "abc"})
    assert (done.path, done.step) == (folder.path / "step-000003", 3)
    assert done.bytes == sum(p.stat().st_size for p in (folder.path / done.path.name).glob("*.safetensors"))
    other = Job(seed=9)
    weights = [p.data_ptr() for p in other.model.parameters()]
    restored = folder.restore(other, fingerprint={"data": "abc"})
    assert (restored.progress, restored.path, restored.skipped) == (progress, done.path, [])
    assert other.state() == job.state()
    assert [p.data_ptr() for p in other.model.parameters()] == weights
    assert other.scheduler is not None
    assert other.scheduler.last_epoch == 3


def test_with_no_checkpoint_there_is_nothing_to_resume(folder: Folder) -> None:
    job = Job()
    before = job.state()
    restored = folder.restore(job, attempt=1)
    assert (restored.progress, restored.path, restored.skipped) == (None, None, [])
    assert job.state() == before


def test_a_flipped_byte_anywhere_is_seen_and_the_next_older_one_is_taken(folder: Folder) -> None:
    jobs = saved(folder, 1, 2)
    shard = folder.path / "step-000002" / "rank-0.safetensors"
    manifest = folder.path / "step-000002" / "manifest.json"
    for path in (shard, manifest):
        good = path.read_bytes()
        header = int.from_bytes(good[:8], "little") + 8 if path is shard else 0
        for at in range(header, len(good), max(1, (len(good) - header) // 25)):
            folder.flip(2, path.name, at)
            job = Job(seed=77)
            restored = folder.restore(job)
            assert restored.progress.step == 1
            assert "step-000002" in restored.skipped[0]["path"]
            assert job.state() == jobs[1].state()
            assert not verify(path.parent).ok
            path.write_bytes(good)
            unmark_damaged(path.parent, 2)
    assert folder.restore(Job()).progress.step == 2


def test_a_checkpoint_found_damaged_is_never_used_again(folder: Folder) -> None:
    jobs = saved(folder, 1, 2)
    folder.flip(2, "rank-0.safetensors", -1)
    assert [f.state for f in scan(folder.path)] == ["complete", "complete"], "sizes are right"
    folder.restore(Job())
    newest, older = scan(folder.path)
    assert (newest.state, older.state) == ("corrupt", "complete")
    assert "digest mismatch" in newest.reason
    assert commit.prune(folder.path, 1, None, None) == [], "the last good one is the older one"
    # Saved again by the next attempt, it is a good one again.
    save(folder.open(2, claim=1), jobs[2], 2)
    assert [f.state for f in scan(folder.path)] == ["complete", "complete"]


def test_a_flaw_that_is_no_damage_leaves_no_mark(folder: Folder) -> None:
    class Stubborn(Job):
        def __init__(self) -> None:
            super().__init__()
            self.train_state.stateful["scheduler"].load_state_dict = self.refuse

        def refuse(self, state: Any) -> None:
            raise ValueError("not today")

    saved(folder, 1)
    with pytest.raises(CheckpointError, match="not today"):
        folder.restore(Stubborn())
    assert [f.state for f in scan(folder.path)] == ["complete"]


def test_what_a_rank_is_loading_is_not_pruned_by_anybody(folder: Folder) -> None:
    saved(folder, 1, 2, 3)
    (one,) = (f for f in scan(folder.path) if f.step == 1)
    assert one.manifest is not None
    with CheckpointReader(one.path, one.manifest, 0, 1) as source:
        assert commit.prune(folder.path, 1, None, None) == [2]
        # A name that is needed is taken all the same; who reads goes on reading the old bytes.
        commit.discard(folder.path, one.path)
        assert source.read_whole_tensor("model/0.weight").numel()
    commit.delete_leftovers(folder.path, 2)
    assert not list((folder.path / CONTROL / "trash").iterdir())


def test_a_flipped_byte_in_a_header_is_seen_offline(folder: Folder) -> None:
    saved(folder, 1)
    assert verify(folder.path / "step-000001").ok
    folder.flip(1, "rank-0.safetensors", 20)
    assert verify(folder.path / "step-000001").problems == ["rank-0.safetensors: digest mismatch outside its tensors"]


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda at: (at / "manifest.json").unlink(), "no manifest"),
        (lambda at: (at / "manifest.json").write_text("{}"), "not a manifest"),
        (lambda at: os.truncate(at / "manifest.json", 300), "not a manifest"),
        (lambda at: os.truncate(at / "rank-0.safetensors", 500), "has 500 bytes"),
        (lambda at: os.truncate(at / "rank-0.safetensors", 0), "has 0 bytes"),
        (lambda at: (at / "rank-0.safetensors").unlink(), "is missing"),
    ],
    ids=["no-manifest", "empty-manifest", "cut-manifest", "cut-shard", "zero-bytes", "no-shard"],
)
def test_a_corrupt_checkpoint_is_skipped_with_its_reason(
    folder: Folder, spoil: Callable[[Path], Any], reason: str
) -> None:
    saved(folder, 1, 2)
    spoil(folder.path / "step-000002")
    restored = folder.restore(Job())
    assert restored.progress.step == 1
    assert reason in restored.skipped[0]["reason"]
    assert any("step-000002 skipped" in text for text in folder.warned)
    assert not verify(folder.path / "step-000002").ok


def test_training_never_silently_restarts_when_no_checkpoint_is_valid(folder: Folder) -> None:
    saved(folder, 1, 2)
    folder.flip(1, "rank-0.safetensors", -1)
    (folder.path / "step-000002" / "manifest.json").unlink()
    with pytest.raises(CheckpointError, match=r"step-000002: no manifest; step-000001: .*digest mismatch") as caught:
        folder.restore(Job())
    assert "--fresh" in caught.value.hint


def test_a_checkpoint_of_an_overtaken_attempt_is_not_taken(folder: Folder) -> None:
    first = folder.open(1)
    save(first, Job(steps=1), 1)
    folder.open(2, claim=1)
    late = Job(steps=2)
    with pytest.raises(CheckpointError, match="attempt 1 is not the newest: attempt 2 has claimed"):
        save(first, late, 2)
    assert [f.step for f in scan(folder.path)] == [1]
    # And if it had got through before it looked:
    save_anyway(folder, late, 2)
    assert folder.restore(Job(), attempt=3).progress.step == 1


def save_anyway(folder: Folder, job: Job, step: int) -> None:
    claim = folder.path / CONTROL / "claim-2"
    kept = claim.read_bytes()
    claim.unlink()
    made = folder.open(1, claim=None)
    first = json.loads((folder.path / CONTROL / "claim-1").read_bytes())
    made._claim = FencingToken("toy-1", 1, 0, folder.path.stat().st_dev, by=first["by"])
    save(made, job, step)
    claim.write_bytes(kept)


def test_an_attempt_claims_once_and_only_the_newest_may(folder: Folder) -> None:
    folder.open(1)
    folder.open(3)
    with pytest.raises(CheckpointError, match="attempt 2 is not the newest"):
        folder.open(2)
    with pytest.raises(CheckpointError, match="attempt 3 has already claimed"):
        folder.open(3)
    assert folder.open(0).attempt == 4


def test_nothing_is_saved_without_a_claim(folder: Folder) -> None:
    with pytest.raises(CheckpointError, match="before claim"):
        save(folder.open(claim=None), Job(), 0)


@pytest.mark.parametrize(
    ("here", "key", "reported"),
    [
        ({"width": 5}, "parameters", r"0\.weight: saved F32\[4, 4\], now F32\[5, 5\]"),
        ({"scheduler": False}, "scheduler", "scheduler was saved, but nothing"),
        ({"fingerprint": {"data": "b", "total_steps": 10}}, "data", "data: saved 'a', now 'b'"),
        ({"fingerprint": {"data": "a", "total_steps": 12}}, "total_steps", "total_steps: saved 10, now 12"),
    ],
    ids=["model", "scheduler", "data", "steps"],
)
def test_a_checkpoint_of_another_job_is_refused_by_key_unless_allowed(
    folder: Folder, here: dict[str, Any], key: str, reported: str
) -> None:
    save(folder.open(), Job(steps=1), 1, {"data": "a", "total_steps": 10})
    fingerprint = here.pop("fingerprint", {"data": "a", "total_steps": 10})
    with pytest.raises(CheckpointError, match=reported) as caught:
        folder.restore(Job(**here), fingerprint=fingerprint)
    assert f"--allow-changed {key}" in caught.value.hint
    restored = folder.restore(Job(**here), fingerprint=fingerprint, allow_changed=[key])
    assert restored.progress.step == 1


def test_scheduler_state_that_is_missing_is_reported_by_name(folder: Folder) -> None:
    save(folder.open(), Job(scheduler=False), 1)
    with pytest.raises(CheckpointError, match="scheduler state missing"):
        folder.restore(Job())


def test_total_steps_count_only_if_both_know_them(folder: Folder) -> None:
    save(folder.open(), Job(), 1, {"total_steps": None})
    assert folder.restore(Job(), fingerprint={"total_steps": 5}).progress.step == 1


def test_another_optimizer_is_refused(folder: Folder) -> None:
    saved(folder, 1)
    job = Job()
    train_state = TrainState(job.model, torch.optim.SGD(job.model.parameters(), lr=0.1), job.scheduler)
    with pytest.raises(CheckpointError, match="optimizer: saved AdamW, now SGD"):
        folder.open(2, claim=None).restore(train_state, "auto", {})


def test_another_runs_checkpoints_are_refused_unless_asked_for(folder: Folder) -> None:
    saved(folder, 1, 2)
    with pytest.raises(CheckpointError, match="checkpoints of another run, toy-1"):
        folder.restore(Job(), attempt=1, owner="other-2")
    assert folder.restore(Job(), attempt=1, owner="other-2", resume=str(folder.path)).progress.step == 2
    one = folder.path / "step-000001"
    assert folder.restore(Job(), attempt=1, owner="other-2", resume=str(one)).progress.step == 1


def test_fresh_starts_from_scratch_and_leaves_the_other_run_intact(folder: Folder) -> None:
    saved(folder, 1, 2)
    made = folder.open(1, owner="other-2", claim=None, fresh=True)
    assert made.restore(Job().train_state, "auto", {}).progress is None
    made.claim(0)
    save(made, Job(steps=1), 0)
    assert [f.step for f in scan(folder.path)] == [0]
    (kept,) = (folder.path / CONTROL).glob("before-*")
    assert [(f.step, f.state) for f in scan(kept)] == [(2, "complete"), (1, "complete")]
    # The next attempt of the fresh job goes on from its own.
    assert folder.restore(Job(), attempt=2, owner="other-2", fresh=True).progress.step == 0


def test_resume_set_to_never_restores_nothing(folder: Folder) -> None:
    saved(folder, 1)
    assert folder.restore(Job(), resume="never").progress is None


def test_a_path_without_checkpoints_is_an_error(folder: Folder, tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match="no checkpoint in"):
        folder.restore(Job(), resume=str(tmp_path))


def test_leftovers_of_the_same_name_are_moved_aside(folder: Folder) -> None:
    made = folder.open()
    for name in ("step-000005.attempt-1.tmp", "step-000005"):
        (folder.path / name).mkdir()
        (folder.path / name / "half").write_text("x")
    save(made, Job(), 5)
    assert [f.state for f in scan(folder.path)] == ["complete"]
    assert len(list((folder.path / CONTROL / "leftovers").iterdir())) == 2
    assert len(folder.warned) == 2


@pytest.mark.parametrize("can_exchange", [True, False])
def test_a_checkpoint_of_the_same_step_is_replaced(
    folder: Folder, monkeypatch: pytest.MonkeyPatch, can_exchange: bool
) -> None:
    saved(folder, 1)
    if not can_exchange:
        monkeypatch.setattr(commit, "_exchange", lambda one, other: False)
    newer = Job(steps=4, seed=8)
    save(folder.open(2, claim=1), newer, 1)
    (found,) = scan(folder.path)
    assert found.manifest is not None
    assert (found.state, found.manifest.attempt) == ("complete", 2)
    job = Job()
    folder.restore(job, attempt=3)
    assert job.state() == newer.state()
    assert not [p for p in folder.path.rglob("*") if "tmp" in p.name or p.parent.name in {"trash", "replaced"}]


def test_a_replacement_that_was_interrupted_is_put_back(folder: Folder) -> None:
    saved(folder, 1)
    (folder.path / CONTROL / "replaced").mkdir()
    (folder.path / "step-000001").rename(folder.path / CONTROL / "replaced" / "step-000001")
    assert folder.restore(Job()).progress.step == 1


def test_old_ones_are_pruned_but_never_the_last_good_one(folder: Folder) -> None:
    made = folder.open(keep_last=2, keep_every_steps=4)
    for step in range(8):
        save(made, Job(), step)
    assert [f.step for f in scan(folder.path)] == [7, 6, 4]
    assert not list((folder.path / CONTROL / "trash").iterdir())
    again = folder.open(2, claim=None, keep_last=1, keep_every_steps=None)
    again.restore(Job().train_state, "auto", {})
    again.claim(7)
    save(again, Job(), 8)
    assert [f.step for f in scan(folder.path)] == [8, 7], "the one it resumed from stays"


def test_the_next_claim_removes_unfinished_saves_of_dead_attempts(folder: Folder) -> None:
    saved(folder, 1)
    (folder.path / "step-000002.attempt-1.tmp").mkdir()
    folder.open(2, claim=1)
    assert sorted(p.name for p in folder.path.iterdir()) == [CONTROL, "step-000001"]


@pytest.mark.e2e
def test_a_file_that_may_not_grow_is_called_disk_full(folder: Folder) -> None:
    command = [sys.executable, str(PROGRAM), str(folder.path), "full"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert "DiskFullError: rank 0: disk full: File too large at " in ended.stderr
    assert [(f.step, f.state) for f in scan(folder.path)] == [(1, "complete")]
    assert not list(folder.path.glob("*.tmp"))


def test_a_disk_that_is_read_only_is_not_called_full(tmp_path: Path) -> None:
    reported = explain_error(OSError(errno.EROFS, "Read-only file system"), tmp_path)
    assert str(reported).startswith(f"cannot write: Read-only file system at {tmp_path} (")
    assert not isinstance(reported, DiskFullError)


def test_insufficient_space_is_reported_before_anything_is_written(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = folder.open()
    monkeypatch.setattr(commit, "free_bytes", lambda path: 100)
    with pytest.raises(DiskFullError, match=r"bytes needed for a checkpoint in .*, 100 bytes free"):
        save(made, Job(), 1)
    assert not list(folder.path.glob("step*"))
