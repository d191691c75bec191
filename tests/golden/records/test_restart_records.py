"""The records on which a restart relies, spelled out as release 0.10.0 writes them."""

import json
import os
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import torch

from zrun.core import split_runs
from zrun.formats.batches.records import RankRecord
from zrun.formats.script_saves import replaced_saves, restart_undo, ultralytics_calls
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.history import SavedFile, SaveId
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.save_replay import replay_early_saves
from zrun.restart.resume.catalog import Catalog, Format
from zrun.restart.script_saves import digest
from zrun.restart.script_saves.keeping import session_saves
from zrun.restart.script_saves.keeping.other_weights import OtherWeights
from zrun.restart.script_saves.keeping.replacement_keeper import ReplacementKeeper
from zrun.restart.script_saves.resumption.initial_state import InitialState
from zrun.restart.verify.references import Beginning, References
from zrun.spec.job import spec_from_dict
from zrun.watch.process.file_events import FileEvent, Operation


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def entry(event, attempt=1, **fields):
    return {"event": event, "attempt": attempt, "rank": 0, **fields}


def store_ledger(folder, *entries, attempt=2):
    write(folder / "node-a" / "saved-work.jsonl", "".join(f"\n{json.dumps(one)}" for one in entries))
    return Ledger(folder / "node-a", attempt, 0)


def version(path):
    return [path.stat().st_size, path.stat().st_mtime_ns]


@pytest.mark.parametrize(("has_gone_on", "content"), [(False, "trained"), (True, "barely trained")])
@pytest.mark.parametrize("last_write", ["writing", "left"])
def test_the_original_of_a_file_comes_back(tmp_path, has_gone_on, content, last_write):
    path = tmp_path / "results.txt"
    store = tmp_path / "run/originals/before-attempt-2"
    copy = store / "copies/0123456789ab-results.txt"
    write(copy, "trained")
    write(path, "barely trained")
    original = {"path": str(path), "change": "replaced", "node": "", "version": [7, 1], "inode": path.stat().st_ino}
    write(store / "records/0a.json", json.dumps(original | {"place": str(copy), "place_version": version(copy)}))
    write_event = entry(last_write, 2, path=str(path), pid=7, version=version(path))
    store_ledger(store, write_event, entry("skipped", 2, path="/project/samples"))
    events = [entry("keeping-originals", 2, first_attempt=2), *([entry("gone-on", 2)] if has_gone_on else [])]

    outcome = restart_undo.undo_restart(store_ledger(tmp_path / "run", *events), are_all_gone=True)
    assert path.read_text() == content
    assert has_gone_on or outcome.not_kept == ["/project/samples"]


def test_a_symbolic_link_comes_back_from_a_record_of_0_11(tmp_path):
    path = tmp_path / "best.pt"
    store = tmp_path / "run/originals/before-attempt-2"
    original = {"path": str(path), "change": "replaced", "node": "", "version": [10, 1], "inode": 7, "place": ""}
    write(store / "records/0a.json", json.dumps(original | {"link": "epoch_1.pt", "release": "0.11.0"}))
    store_ledger(store, entry("left", 2, path=str(path), pid=7, version=None))
    ledger = store_ledger(tmp_path / "run", entry("keeping-originals", 2, first_attempt=2))
    assert restart_undo.undo_restart(ledger, are_all_gone=True).put_back == [str(path)]
    assert path.readlink() == Path("epoch_1.pt")


def test_a_save_that_was_interrupted_gets_its_file_back_from_a_record_of_0_11(tmp_path):
    path = tmp_path / "best.safetensors"
    folder = tmp_path / "preserved/replaced-in-attempt-2"
    write(path, "")
    write(folder / path.name, "best")
    fields = {"path": str(path), "place": str(folder / path.name), "folder": str(folder), "release": "0.11.0"}
    entries = store_ledger(tmp_path, entry("kept-before-replacement", 2, **fields), attempt=3).read()
    ReplacementKeeper(MagicMock(entries=entries, earlier_files={}, session_saves=MagicMock(earlier_files={})))
    assert (path.read_text(), replaced_saves.find_folders(entries)) == ("best", {folder: 2})


def test_a_sessions_files_with_weights_are_known_from_a_record_of_0_12(tmp_path):
    ledger = store_ledger(
        tmp_path,
        entry("session-file-saved", path="/project/new.tmp", step=16, release="0.12.0"),
        entry("session-file-saved", path="/project/best.pt", step=16, release="0.12.0"),
        entry("session-file-removed", path="/project/new.tmp", release="0.12.0"),
    )
    files = session_saves.find_files(ledger.read())
    assert {str(path): file.step for path, file in files.items()} == {"/project/best.pt": 16}


def test_a_frameworks_save_to_the_scripts_own_path_does_not_rotate_after_a_record_of_0_12(tmp_path):
    checkpoint, best = tmp_path / "out/checkpoint-8", tmp_path / "best"
    ledger = store_ledger(
        tmp_path,
        entry("saving", path=str(checkpoint), stamp=None, step=8, release="0.12.0"),
        entry("saving", path=str(best), stamp=None, step=8, elsewhere=True, release="0.12.0"),
    )
    files = {folder / "model.safetensors": SavedFile(1, 0, Kind.STATE) for folder in (checkpoint, best)}
    tracker = MagicMock(entries=ledger.read(), earlier_files=files, session_saves=MagicMock(earlier_files={}))
    assert ReplacementKeeper(tracker)._find_rotating() == {checkpoint / "model.safetensors"}


def test_a_checkpoint_after_a_far_higher_loss_is_lossy_after_a_record_of_0_12(tmp_path):
    sound, spoiled = tmp_path / "checkpoint-8", tmp_path / "checkpoint-16"
    write(sound, "trained")
    write(spoiled, "spoiled")
    ledger = store_ledger(
        tmp_path,
        entry("saved", path=str(sound), stamp=version(sound), step=8, release="0.12.0"),
        entry("saved", 2, path=str(spoiled), stamp=version(spoiled), step=16, suspect=True, release="0.12.0"),
        attempt=3,
    )
    catalog = Catalog(MagicMock(), MagicMock(), Format("Trainer", MagicMock(), MagicMock()))
    catalog.take_over(ledger.read())
    assert [catalog._candidate(path).lossy for path in (sound, spoiled)] == [False, True]


def test_copies_that_were_given_up_are_known_from_a_record_of_0_12(tmp_path):
    (stored,) = store_ledger(tmp_path, entry("replaced-saves-given-up", release="0.12.0")).read()
    assert stored["event"] == replaced_saves.GIVEN_UP


def test_a_preserved_save_may_make_room_after_a_record_of_0_12(tmp_path):
    place = tmp_path / "preserved/attempt-1/last.pt"
    write(place, "trained")
    fields = {"path": "/project/last.pt", "place": str(place), "folder": str(place.parent), "release": "0.12.0"}
    (copies,) = replaced_saves.list_copies(store_ledger(tmp_path, entry("preserved-save", 2, **fields)).read())
    assert (copies.places, copies.is_last_resort) == ({place}, True)


def test_a_copy_of_a_checkpoint_is_known_by_its_digest(tmp_path):
    (tmp_path / "model.pt").write_text("weights")
    (tmp_path / "optimizer.pt").write_bytes(bytes(range(251)) * 1000)
    stored = {"model.pt": "7:9a129038d9a00aed", "optimizer.pt": "251000:e28126f4ec0dcbaf"}
    assert digest.matches(tmp_path, stored)
    (tmp_path / "model.pt").write_text("WEIGHTS")
    assert not digest.matches(tmp_path, stored)


def test_the_saves_of_a_script_without_an_optimizer_count_backward_passes():
    fields = {"step": 0, "kind": 2, "setup": True, "save": None, "new": True, "holds": 1, "passes": 40}
    entries = [
        entry("made-early", path="/project/save-40", passes=40),
        entry("written", path="/project/save-40/model.pt", **fields),
    ]
    (save,) = replay_early_saves(entries)
    assert (save.id, save.created_folders) == ((1, 40), {Path("/project/save-40")})
    assert save.state_files == [Path("/project/save-40/model.pt")]
    assert replay_early_saves([*entries, entry("early-saves-cut")]) == []


@pytest.mark.parametrize(("initial_value", "was_loaded"), [(0.25, False), (0.5, True)])
def test_the_optimizers_state_of_the_first_attempt_is_known(tmp_path, initial_value, was_loaded):
    ledger = store_ledger(tmp_path, entry("began-with-state", digest="39322afb7a881df0"))
    state = InitialState(MagicMock(rank=0, attempt=2), ledger)
    state.examine(torch.optim.Adagrad([torch.ones(4, requires_grad=True)], initial_accumulator_value=initial_value))
    assert ledger.read()[1:] == ([entry("loaded-unseen", 2)] if was_loaded else [])
    assert state.was_loaded() == was_loaded


def test_a_checkpoint_that_was_preserved_by_a_link_survives_the_next_save(tmp_path):
    path = tmp_path / "last.pt"
    place = tmp_path / "preserved/resumed-step-9/last.pt"
    write(place, "trained")
    os.link(place, path)
    ledger = store_ledger(tmp_path, entry("preserved-for-other-weights", folders=[str(place.parent)]))

    OtherWeights(MagicMock(ledger=ledger)).on_event(FileEvent(Operation.WRITE, path))
    path.write_text("barely trained")
    assert place.read_text() == "trained"


def test_an_ultralytics_training_has_its_key(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data.yaml").write_text("nc: 2\n")
    arguments = {"model": "/project/train/weights/best.pt", "data": "data.yaml", "epochs": 3}
    trainer_class = type("DetectionTrainer", (), {})
    folders = [Path("/project/train")]
    assert ultralytics_calls.describe_call(trainer_class, arguments, {"0": folders}) == "65dc4a1df376266a"


def test_an_ultralytics_training_has_its_saves():
    key = "65dc4a1df376266a-1"
    last = Path("/project/train2/weights/last.pt")
    saved = {".": "7:9a129038d9a00aed"}
    entries = [
        entry("ultralytics-began", key=key, last=str(last), found=None),
        entry("ultralytics-saving", key=key, is_final=True),
        entry("ultralytics-saved", key=key, digest=saved),
        entry("ultralytics-returned", key=key),
    ]
    call = ultralytics_calls.Call(
        last, None, digest=saved, is_saved_final=True, is_saving_final=True, has_returned=True
    )
    assert ultralytics_calls.replay_calls(entries) == {"65dc4a1df376266a": call}


@pytest.mark.parametrize("fields", [{"key": "65dc4a1df376266a-2"}, {"key": "65dc4a1df376266a", "has_twin": True}])
def test_an_ultralytics_training_has_its_twin(fields):
    began = entry("ultralytics-began", last="/project/train2/weights/last.pt", found=None, **fields)
    assert ultralytics_calls.replay_calls([began])["65dc4a1df376266a"].has_twin


def test_the_batches_of_an_evaluation_belong_to_no_step(tmp_path):
    write(tmp_path / "segment", '{"batch":"A","step":7}\n{"step":7,"withdrawn":true}\n{"batch":"B","step":7}\n')
    assert RankRecord([tmp_path / "segment"]).steps == {7: ["B"]}


def test_a_run_in_the_state_folder_finds_its_checkpoints_in_the_project(tmp_path):
    write(tmp_path / "project.records/.project-runs", "/project/runs")
    run_dir = tmp_path / "project.records/train-0fc64f"
    assert split_runs.find_checkpoints(run_dir, "checkpoints") == Path("/project/runs/train-0fc64f/checkpoints")


def test_a_budget_asks_only_for_the_restarts_after_its_own_fault():
    stored = {"policy": "on-failure", "request_explicit": True, "requesting_budgets": ["hang"]}
    restart = spec_from_dict({"name": "golden", "run": ["train.py"], "restart": stored}).restart
    assert (restart.is_requested_for("hang"), restart.is_requested_for("crash")) == (True, False)


@pytest.mark.parametrize("has_beginning", [False, True])
def test_a_reference_has_the_jobs_beginning_since_the_release_after_0_10_0(tmp_path, has_beginning):
    weights = {"0": "1:" + "0000803f" * 8}
    stored = {"rank": 0, "world_size": 1, "named": False, "saved": {"0": "1:" + "00000040" * 8}}
    if has_beginning:
        stored["beginning"] = {"weights": weights, "rates": [0.1, 0.2, 0.3], "highest_rate": 0.5, "epoch_steps": 20}
    write(tmp_path / "node-a/weights/1-40-0.json", json.dumps(stored))
    expected = Beginning(weights, [0.1, 0.2, 0.3], 0.5, 20) if has_beginning else Beginning()
    assert References(tmp_path / "node-a", 0).read(SaveId(1, 40)).beginning == expected
