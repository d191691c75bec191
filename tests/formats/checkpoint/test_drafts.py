"""Committing a draft that others may be committing too."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from zrun.cli.housekeeping.only_copies import find_only_copies
from zrun.cli.main import main
from zrun.core.run_dir import RunFolder
from zrun.core.storage.local import LocalDisk
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.added_files import find_added
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.leftovers import list_unfinished
from zrun.formats.checkpoint.manifest import Manifest
from zrun.formats.checkpoint.verify import verify
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.disk import fencing

RECORDED = Path(__file__).parents[2] / "golden" / "draft-1"


@pytest.fixture(params=["by rename", "by manifest"])
def folder(request, tmp_path):
    (folder,) = shutil.copytree(RECORDED, tmp_path / "checkpoints").iterdir()
    if request.param == "by manifest":
        return folder.rename(folder.with_suffix(""))
    return folder


def commit(folder, job="golden"):
    drafts.commit_finished(folder.parent, job)
    checkpoints = [checkpoint for checkpoint in scan(folder.parent) if checkpoint.state == "complete"]
    assert not any(verify(checkpoint.path).problems for checkpoint in checkpoints)
    return [checkpoint.step for checkpoint in checkpoints]


def test_a_draft_is_an_unfinished_save_until_its_commit(folder):
    assert (scan(folder.parent), find_added(folder)) == ([], [])
    assert list_unfinished(folder.parent) == [(folder, 7, 1)]
    assert commit(folder) == [7]
    assert [path.name for path in folder.parent.glob("*/*.json")] == ["manifest.json"]


@pytest.mark.parametrize("pattern", ["rank-1.*.json", "rank-1.*.safetensors", "layout-*"])
def test_half_a_file_prevents_the_commit(folder, pattern):
    (path,) = folder.glob(pattern)
    path.write_bytes(path.read_bytes()[:20])
    assert commit(folder) == []


def test_a_part_that_was_written_for_another_layout_prevents_the_commit(folder):
    (receipt,) = folder.glob("rank-1.*.json")
    (layout,) = drafts.Draft(folder).layouts()
    receipt.write_text(receipt.read_text().replace(layout.id, "0" * len(layout.id)))
    assert drafts.Draft(folder).missing_ranks(layout) == [1]
    assert commit(folder) == []


@pytest.mark.parametrize("is_finished", [True, False])
def test_pruning_keeps_a_finished_draft_and_its_frozen_weights(folder, is_finished):
    store = folder.parent / ".zrun" / "frozen"
    store.mkdir(parents=True)
    (receipt,) = folder.glob("rank-1.*.json")
    receipt.write_text(receipt.read_text().replace('"omitted": {"bytes": 0', '"omitted": {"bytes": 8'))
    if not is_finished:
        receipt.unlink()
    for path in folder.parent.rglob("*"):
        os.utime(path, (1, 1))

    assert main(["ckpt", "prune", str(folder.parent), "--last", "1"]) == 0
    assert (folder.exists(), store.exists()) == (is_finished, is_finished)


def test_a_finished_draft_is_named_as_an_only_copy(folder, tmp_path):
    copies = find_only_copies(RunFolder(tmp_path), list(tmp_path.rglob("*")))
    assert [(copy.path, copy.step) for copy in copies] == [(folder, 7)]


def test_half_a_manifest_is_replaced(folder):
    (folder / "manifest.json").write_text('{"job":')
    assert commit(folder) == [7]


def test_another_jobs_draft_and_an_overtaken_one_stay_drafts(folder):
    assert commit(folder, job="other") == []
    fencing.claim(folder.parent, "golden", 2, resumed_from=3)
    assert (commit(folder), scan(folder.parent)) == ([], [])


def test_an_invalid_checkpoint_of_the_same_step_is_no_obstacle(folder):
    older = folder.with_name("step-000007")
    older.mkdir()
    (older / "notes.txt").write_text("mine")
    assert commit(folder) == [7]
    assert (older / "notes.txt").exists()


@pytest.mark.parametrize("rival_is_first", [True, False])
def test_two_commits_at_once_give_one_checkpoint(folder, monkeypatch, rival_is_first):
    def create_beside_a_rival(store, path, data):
        monkeypatch.undo()
        if rival_is_first:
            commit(folder)
        is_exclusive = store.create(path, data)
        commit(folder)
        return is_exclusive

    monkeypatch.setattr(LocalDisk, "create", create_beside_a_rival)
    assert commit(folder) == [7]
    assert len(scan(folder.parent)) == 1


def test_a_commit_that_loses_the_race_keeps_the_files_of_the_stored_manifest(folder, monkeypatch):
    """Two nodes have written rank 1's part, and each commit has seen another one."""
    shutil.copy(folder / "rank-1.00000001.safetensors", folder / "rank-1.00000002.safetensors")

    def create_after_a_rival(store, path, data):
        monkeypatch.undo()
        manifest = Manifest.from_json(data.decode())
        files = [manifest.files[0], replace(manifest.files[1], path="rank-1.00000002.safetensors")]
        store.create(path, replace(manifest, files=files).to_json().encode())
        return store.create(path, data)

    monkeypatch.setattr(LocalDisk, "create", create_after_a_rival)
    assert commit(folder) == [7]


def test_a_writer_removes_no_other_writers_files(folder):
    drafts.Draft(folder).remove_if_only_of({"00000000"})
    assert commit(folder) == [7]


def test_a_draft_does_not_undo_a_rollback(folder):
    state = TrainState(torch.nn.Linear(2, 2))
    saver = Checkpointer(folder.parent, job="golden", name="", attempt=1, rank=0, world_size=1, seed=0, warn=print)
    saver.claim(0)
    saver.save(state, Progress(3), {})
    saver.roll_back(3)
    assert saver.restore(state, "auto", {}).progress.step == 3


def test_the_listing_tells_a_finished_draft_from_a_failed_save(folder, capsys):
    assert main(["ckpt", "ls", str(folder.parent)]) == 0
    assert "fully written" in capsys.readouterr().out

    next(folder.glob("rank-1.*.json")).unlink()
    assert main(["ckpt", "ls", str(folder.parent)]) == 0
    assert "unfinished save" in capsys.readouterr().out
