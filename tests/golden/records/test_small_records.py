"""The records that only a mounted bucket or Slurm gives rise to, spelled out as release 0.7.0 writes them."""

import json
import shutil
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from tests.support.golden.releases import GOLDEN

from zrun.core import env
from zrun.core.run_dir import RunFolder
from zrun.formats import requeue_hold
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.directory import scan
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves.earlier_output import first_start
from zrun.restart.script_saves.scratch_folders import ScratchFolders
from zrun.spec.job import spec_from_dict


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("manifest-3/step-000007", "step-000007.attempt-1"),
        ("draft-1/step-000007.attempt-1.0.tmp", "step-000007.attempt-1.0"),
    ],
)
def test_a_checkpoint_that_was_written_in_place_is_found(source, name, tmp_path):
    shutil.copytree(GOLDEN / source, tmp_path / name)
    drafts.commit_finished(tmp_path, "golden")
    assert [(checkpoint.path.name, checkpoint.state) for checkpoint in scan(tmp_path)] == [(name, "complete")]


@pytest.mark.parametrize(("copied", "is_kept"), [("wei", False), ("weights", True)])
def test_an_extra_save_that_was_being_moved_is_kept_only_if_whole(copied, is_kept, tmp_path):
    save = tmp_path / "checkpoint-7"
    scratch = tmp_path / ".scratch"
    source = scratch / save.name
    write(source / "model.pt", "weights")
    write(save / "model.pt", copied)
    manifest = {"path": str(save), "source": str(source), "sizes": {"model.pt": 7}}
    write(scratch / ".partial-save.json", json.dumps(manifest))

    ScratchFolders(MagicMock(), None).clear_earlier([{"event": "scratch-folder", "path": str(scratch)}])
    assert save.exists() == is_kept


def test_a_job_is_known_to_consist_of_sruns_tasks():
    assert spec_from_dict({"name": "golden", "run": ["train.py"], "torchrun": {"is_task": True}}).is_task


def test_the_output_of_a_tasks_first_start_is_known(tmp_path, monkeypatch):
    monkeypatch.setenv(env.TASK, "1")
    node = tmp_path / "node-a"
    write(node / "saved-work.jsonl", '\n{"event": "first-start", "attempt": 1, "rank": 0, "paths": ["/project/out"]}')
    assert first_start.created_paths(Ledger(node, 2, 0)) == {Path("/project/out")}


def test_a_nodes_hold_delays_a_requeue_and_grows_by_one_byte(tmp_path):
    hold = tmp_path / "node-a" / "requeue-hold"
    write(hold, "")
    assert requeue_hold.announce_requeue(RunFolder(tmp_path), "a")
    assert hold.stat().st_size == 1
