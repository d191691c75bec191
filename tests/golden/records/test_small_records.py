"""Small records that no archived job has, spelled out as releases 0.7.0 and 0.8.0 write them."""

import json
import shutil
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from tests.decisions.playbook import asks, running
from tests.support.golden.releases import GOLDEN

from zrun.client.stored import read_launches
from zrun.core import env
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import Command
from zrun.decisions.root_cause.formatting import explain_crash
from zrun.formats import requeue_hold
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.directory import scan
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves.earlier_output import first_start
from zrun.restart.script_saves.option_tries import TryOutcome
from zrun.restart.script_saves.options import outcomes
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


# Since 0.8.0


def test_a_launch_that_was_withdrawn_is_not_listed(tmp_path):
    write(tmp_path / "launches", "all-train-0000aa\nall-evaluate-0000bb\n-all-evaluate-0000bb\n")
    assert read_launches(RunFolder(tmp_path)) == ["all-train-0000aa"]


def test_the_last_try_of_a_resume_option_is_known_with_the_place_of_its_error():
    entries = [
        {"event": "option", "attempt": 2, "rank": 0, "cause": "incident 1: crash", "saved_step": 5},
        {"event": "option-failed", "attempt": 2, "rank": 0, "last": True, "place": "3b73c5b41c2693b1"},
    ]
    assert outcomes.of_earlier_tries(entries, 3) == [TryOutcome.GAVE_UP]
    assert outcomes.places_of_failures(entries) == [{"3b73c5b41c2693b1"}]


def test_a_failure_has_the_number_of_gpus():
    failure = Failure(1, "a", FailureKind.RAISED, 0, measurements={"visible_gpus": 1, "local_ranks": 2})
    assert "2 ranks, but it sees only 1 GPU" in explain_crash(failure)[0]


def test_the_notice_of_a_distant_save_has_the_snapshot_written_first():
    job = running().given(asks("preempt"), Command("save_far_off")).job
    assert job.nodes["a"].order.persist_early
