"""A restart that ignores the script's own checkpoints is reported, and destroys none of them."""

import errno
import os
import pickle
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
from tests.support.restart.attempts import attempt
from tests.worker.hooked import install

from zrun.core import env
from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.ipc.settings import RankSettings
from zrun.core.storage import reads
from zrun.formats.script_saves import kept_files
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import restart_args

__all__ = ["attempt", "install"]


pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:Detected an existing checkpoint")


def state(step):
    return {"step": torch.tensor(step)}


def save_to_handle(value, path):
    with Path(path).open("wb") as file:
        torch.save(value, file)


def save_and_rename(value, path):
    torch.save(value, "x.tmp")
    Path("x.tmp").replace(path)


def delete_and_save(value, path):
    Path(path).unlink(missing_ok=True)
    torch.save(value, path)


def replace_directory(value, path):
    Path("staging").mkdir()
    torch.save(value, "staging/model.pt")
    shutil.rmtree("out", ignore_errors=True)
    Path("staging").rename("out")


def load_safetensors(path):
    with safetensors.safe_open(path, "pt") as file:
        assert isinstance(file, safetensors.safe_open)
        return {"step": file.get_tensor("step").clone()}


def load_dcp(path):
    dcp.load(value := state(0), checkpoint_id=path)
    return value


WRITERS = {
    "path": ("last.pt", lambda value, path: torch.save(obj=value, f=path), torch.load),
    "odd name": ("größe", lambda value, path: torch.save(value, Path(path)), torch.load),
    "handle": ("run1.dat", save_to_handle, torch.load),
    "rename": ("last.pt", save_and_rename, torch.load),
    "delete": ("last.pt", delete_and_save, torch.load),
    "directory": ("out/model.pt", replace_directory, torch.load),
    "safetensors": ("w.safetensors", safetensors.torch.save_file, load_safetensors),
    "dcp": ("shards", lambda value, path: dcp.save(value, checkpoint_id=path), load_dcp),
    "pickle": (
        "state.pkl",
        lambda value, path: Path(path).write_bytes(pickle.dumps(value)),
        lambda path: pickle.loads(Path(path).read_bytes()),
    ),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_an_unread_checkpoint_is_reported_and_preserved(attempt, capsys, tmp_path, writer):
    path, save, load = WRITERS[writer]
    attempt(1).step_counted(1)
    save(state(40), path)
    save(state(50), path)
    assert capsys.readouterr().err == ""
    attempt(2).step_counted(1)
    assert f"without reading {tmp_path / path}" in capsys.readouterr().err
    assert load(path) == state(50)  # too late to count as a resume
    save(state(10), path)
    save(state(20), path)
    attempt(3).step_counted(1)
    save(state(5), path)
    assert [load(f"run/preserved/attempt-{number}/{path}") for number in (1, 2)] == [state(50), state(20)]
    assert load(path) == state(5)


@pytest.mark.parametrize("writer", WRITERS)
def test_a_script_that_resumes_is_left_alone(attempt, capsys, writer):
    path, save, load = WRITERS[writer]
    attempt(1).step_counted(1)
    save(state(50), path)
    assert attempt(2, rank=1).can_resume()
    load(path)
    attempt(2).step_counted(1)
    save(state(60), path)
    assert capsys.readouterr().err == ""
    assert not Path("run/preserved").exists()


def test_a_cleanup_at_startup_is_survived(attempt):
    attempt(1).step_counted(1)
    replace_directory(state(50), "out/model.pt")
    second = attempt(2, strict=True)
    Path("out").rename("old")
    shutil.rmtree("old")
    with pytest.raises(ResumeRiskError, match=r"model\.pt"):
        second.step_counted(1)
    assert torch.load("run/preserved/attempt-1/out/model.pt") == state(50)


def test_reading_a_cache_or_a_log_is_no_resume(attempt, capsys):
    first = attempt(1)
    torch.save(state(0), "tokens.pt")
    torch.save(state(0), "initial_checkpoint.pt")
    first.step_counted(1)
    torch.save(state(50), "last.pt")
    torch.save(torch.ones(3), "losses.pt")
    second = attempt(2)
    for name in ("tokens.pt", "initial_checkpoint.pt", "losses.pt"):
        torch.load(name)
    second.step_counted(1)
    assert "last.pt, which an earlier attempt saved" in capsys.readouterr().err


def test_restart_args_wait_for_a_complete_checkpoint(attempt):
    def arguments(number, **settings):
        tracker = attempt(number, restart_args=["--resume"], **settings)
        found = restart_args.extra_arguments(tracker.rank)
        assert restart_args.extra_arguments(tracker.rank) == []  # after os.execv
        tracker.step_counted(1)
        return found

    assert arguments(1) == []
    torch.save(state(1), "last.pt.tmp")
    assert arguments(2) == []
    Path("last.pt").write_bytes(Path("last.pt.tmp").read_bytes()[:100])
    assert arguments(3) == []
    torch.save(state(1), "last.pt")
    assert arguments(4) == ["--resume"]
    assert arguments(5, resume="never") == []


@pytest.mark.extended
def test_nodes_without_a_shared_directory_agree_on_restart_args(make_stage):
    stage = make_stage(2, attempt=2, settings=RankSettings(restart_args=["--resume", "a b"]))
    stage.script("import sys; print(sys.argv[1:])")
    torch.save(state(1), stage.folder / "last.pt")
    Ledger(stage.folder, 1, 0).append("written", path=str(stage.folder / "last.pt"), kind=2, setup=False)
    other = stage.folder / "other" / "attempt-2"
    other.mkdir(parents=True)
    variables, stage.env["GROUP_WORLD_SIZE"] = stage.variables, "2"
    stage.variables = lambda rank: variables(rank) | ({env.ATTEMPT_DIR: str(other)} if rank else {})
    assert stage.launch("train.py", "x").wait() == 0, stage.story()
    assert stage.out() == (other / "rank-1.out").read_text() == "['x', '--resume', 'a b']\n"


def test_a_backup_goes_beside_the_file_if_the_run_directory_cannot_hold_it(attempt):
    attempt(1).step_counted(1)
    torch.save(state(50), "last.pt")
    Path("run/preserved").touch()
    attempt(2).step_counted(1)
    torch.save(state(10), "last.pt")
    assert torch.load(f"{kept_files.FALLBACK}/run/attempt-1/last.pt") == state(50)


def test_strict_stops_before_a_file_that_cannot_be_preserved_is_overwritten(attempt):
    attempt(1).step_counted(1)
    torch.save(state(50), "last.pt")
    Path("run/preserved").touch()
    Path(kept_files.FALLBACK).touch()
    attempt(2, strict=True)
    with pytest.raises(ResumeRiskError, match="could not be preserved"):
        torch.save(state(0), "last.pt")
    assert torch.load("last.pt") == state(50)


def fail_one_lookup(monkeypatch, tracker, number):
    """Have the tracker's lookup with this number fail. Return the list of its lookups, which then grows."""
    lookups = []

    def failing(original):
        def lookup(path, *args, **kwargs):
            if tracker.is_paused and not str(path).startswith("/proc"):
                lookups.append(path)
                if len(lookups) == number:
                    raise OSError(errno.ESTALE, "Stale file handle", str(path))
            return original(path, *args, **kwargs)

        return lookup

    monkeypatch.setattr(reads, "PAUSE_S", 0.0)
    for function in ("stat", "scandir"):
        monkeypatch.setattr(os, function, failing(getattr(os, function)))
    return lookups


@pytest.mark.parametrize("writer", WRITERS)
def test_one_failed_lookup_in_a_save_leaves_its_record_as_it_would_be(attempt, monkeypatch, capsys, tmp_path, writer):
    path, save, _ = WRITERS[writer]

    def record(failing_lookup):
        for entry in tmp_path.iterdir():
            (shutil.rmtree if entry.is_dir() else os.unlink)(entry)
        tracker = attempt(1)
        tracker.step_counted(1)
        with monkeypatch.context() as patch:
            lookups = fail_one_lookup(patch, tracker, failing_lookup)
            save(state(1), path)
            save(state(2), path)
        assert capsys.readouterr().err == "", lookups[failing_lookup - 1]
        return len(lookups), [(entry["event"], entry.get("path"), entry.get("new")) for entry in tracker.ledger.read()]

    count, undisturbed = record(failing_lookup=0)
    assert count
    for number in range(1, count + 1):
        assert record(number)[1] == undisturbed


@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.disables_hooks
def test_an_error_in_tracking_does_not_break_the_save(attempt, monkeypatch, capsys, writer):
    path, save, load = WRITERS[writer]
    attempt(1).step_counted(1)
    monkeypatch.setattr(Ledger, "append", lambda *_, **__: 1 / 0)
    save(state(1), path)
    save(state(2), path)
    assert load(path) == state(2)
    assert capsys.readouterr().err.count("checkpoint tracking was disabled") == 1


def test_a_truncated_ledger_line_hides_no_later_entry(tmp_path):
    (tmp_path / "saved-work.jsonl").write_text('{"event": "wri')
    Ledger(tmp_path, 1, 0).append("stepped")
    assert Ledger(tmp_path, 2, 0).read_earlier_attempts() == [{"event": "stepped", "attempt": 1, "rank": 0}]


def test_rotation_preserves_every_earlier_checkpoint(attempt):
    for number, steps in [(1, (40, 50)), (2, (10, 20))]:
        attempt(number).step_counted(1)
        for step in steps:
            if Path("last.pt").exists():
                Path("last.pt").replace("prev.pt")
            torch.save(state(step), "last.pt")
    assert [torch.load(f"run/preserved/attempt-1/{name}.pt") for name in ("prev", "last")] == [state(40), state(50)]


def test_opening_a_truncated_checkpoint_is_no_resume(attempt):
    attempt(1).step_counted(1)
    torch.save(state(40), "best.pt")
    Path("last.pt").write_bytes(Path("best.pt").read_bytes()[:100])
    tracker = attempt(2)
    with pytest.raises((RuntimeError, OSError)):
        torch.load("last.pt")
    tracker.step_counted(1)
    torch.save(state(1), "best.pt")
    assert torch.load("run/preserved/attempt-1/best.pt") == state(40)


@pytest.mark.parametrize("name", ["model_new.pt", "simclr_temp0.07.pt", "ckpt_part0.pt"])
def test_ordinary_names_are_not_taken_for_temporary_files(attempt, name):
    attempt(1).step_counted(1)
    torch.save(state(1), name)
    assert attempt(2).can_resume()
