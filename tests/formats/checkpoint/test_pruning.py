"""Checkpoint deletion with concurrent readers, pins and leftovers."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.core import written

from zrun.core.storage import read_lock
from zrun.formats.checkpoint import pins, pruning
from zrun.formats.checkpoint.directory import CONTROL, scan
from zrun.formats.checkpoint.leftovers import list_leftovers
from zrun.formats.checkpoint.retention import RetentionPolicy

HOLD = "import sys, pathlib, zrun.core.storage.read_lock\nwith zrun.core.storage.read_lock.lock_shared(pathlib.Path(sys.argv[1])): print('held', flush=True); sys.stdin.read()"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for step in (1, 2, 3):
        written.write(tmp_path, step)
    return tmp_path


@pytest.fixture
def reader(folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Another process that reads step 1."""
    made = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(folder / "step-000001")],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert made.stdout is not None
    assert made.stdout.readline() == "held\n"
    yield made
    made.kill()
    made.communicate()


def prune(folder: Path, last: int = 1) -> list[int]:
    return [
        fate.checkpoint_info.step
        for fate in pruning.delete(folder, pruning.plan_pruning(folder, scan(folder), RetentionPolicy(last)))
    ]


def steps(folder: Path) -> list[int]:
    return [found.step for found in scan(folder)]


def test_a_checkpoint_being_read_is_kept_until_its_reader_finishes_or_dies(
    folder: Path, reader: subprocess.Popen[str]
) -> None:
    assert read_lock.being_read(folder / "step-000001")
    assert prune(folder) == [2]
    os.kill(reader.pid, signal.SIGKILL)
    reader.wait(60)
    assert prune(folder) == [1], "the kernel let a dead reader's lock go"
    assert steps(folder) == [3]


def test_a_checkpoint_opened_after_the_pruning_decision_is_kept(folder: Path) -> None:
    decided = pruning.plan_pruning(folder, scan(folder), RetentionPolicy(1))
    with read_lock.lock_shared(folder / "step-000002"):
        assert [fate.checkpoint_info.step for fate in pruning.delete(folder, decided)] == [1]
    assert steps(folder) == [3, 2]


def test_concurrent_readers_are_allowed(folder: Path, reader: subprocess.Popen[str]) -> None:
    with read_lock.lock_shared(folder / "step-000001") as place:
        assert os.stat("rank-0.safetensors", dir_fd=place).st_size


def test_a_reader_keeps_its_files_after_the_checkpoint_is_renamed(folder: Path) -> None:
    with read_lock.lock_shared(folder / "step-000002") as place:
        pruning.discard_save(folder, folder / "step-000002")
        assert os.stat("rank-0.safetensors", dir_fd=place).st_size
        pruning.empty_trash(folder)
        assert os.stat("rank-0.safetensors", dir_fd=place).st_size
    pruning.empty_trash(folder)
    assert not list((folder / CONTROL / "trash").iterdir())


def test_a_removed_checkpoint_cannot_be_read(folder: Path) -> None:
    with pytest.raises(FileNotFoundError), read_lock.lock_shared(folder / "step-000099"):
        pass


def test_a_folder_that_may_not_be_written_can_be_read(folder: Path) -> None:
    (folder / "step-000001" / "manifest.json").chmod(0o400)
    (folder / "step-000001").chmod(0o500)
    with read_lock.lock_shared(folder / "step-000001"):
        assert read_lock.being_read(folder / "step-000001")


def test_concurrent_prunes_both_succeed(folder: Path) -> None:
    decided = pruning.plan_pruning(folder, scan(folder), RetentionPolicy(1))
    assert len(pruning.delete(folder, decided)) == 2
    assert pruning.delete(folder, decided) == []


def test_a_pin_holds_for_the_run_that_it_was_made_for(folder: Path) -> None:
    (one,) = (found for found in scan(folder) if found.step == 1)
    pins.pin(folder, one, "2026-01-01T00:00:00Z")
    assert prune(folder) == [2]
    pruning.discard_save(folder, folder / "step-000001")
    written.write(folder, 1, attempt=2)
    assert prune(folder) == [], "saved again by a later attempt it is the same checkpoint"
    pruning.discard_save(folder, folder / "step-000001")
    written.write(folder, 1, job="another-2")
    assert prune(folder) == [1]
    assert pins.unpin(folder, 1)
    assert not pins.unpin(folder, 1)


def test_a_pin_that_cannot_be_read_still_pins(folder: Path) -> None:
    (one,) = (found for found in scan(folder) if found.step == 1)
    pins.pin(folder, one, "2026-01-01T00:00:00Z")
    (folder / CONTROL / "pins" / "step-000001.json").write_text("{")
    assert prune(folder) == [2]


def test_what_the_newest_attempt_resumed_from_stays(folder: Path) -> None:
    (folder / CONTROL).mkdir(exist_ok=True)
    for attempt, step in ((1, 0), (2, 2)):
        (folder / CONTROL / f"claim-{attempt}").write_text(json.dumps({"resumed_from": step}))
    written.write(folder, 4, attempt=2)
    assert prune(folder) == [1, 3], "3 was overtaken"
    assert steps(folder) == [4, 2]


def test_leftovers_are_reported_with_their_age_and_size(folder: Path) -> None:
    for name in ("step-000009.attempt-1.tmp", f"{CONTROL}/leftovers/step-000008.aa", f"{CONTROL}/trash/step-000007.bb"):
        (folder / name).mkdir(parents=True)
        (folder / name / "rank-0.safetensors").write_bytes(b"12345")
        for path in (folder / name / "rank-0.safetensors", folder / name):
            os.utime(path, (1000.0, 1000.0))
    (folder / CONTROL / "claim-2").write_text('{"resumed_from": 3}')
    found = list_leftovers(folder, 1600.0)
    assert [(one.path.name, one.bytes, one.age_s) for one in found] == [
        ("step-000009.attempt-1.tmp", 5, 600.0),
        ("step-000008.aa", 5, 600.0),
        ("step-000007.bb", 5, 600.0),
    ]
    assert found[0].what == "unfinished save of attempt 1, which is over"
    assert all(pruning.delete_leftover(folder, one) for one in found)
    assert list_leftovers(folder, 1600.0) == []
    assert steps(folder) == [3, 2, 1]


def add_export(checkpoint: Path) -> Path:
    (export := checkpoint / "export" / "model.safetensors").parent.mkdir(parents=True)
    export.write_text("the user's")
    return export


def test_a_checkpoint_with_added_files_is_never_deleted(folder: Path) -> None:
    decided_before = pruning.plan_pruning(folder, scan(folder), RetentionPolicy(1))
    add_export(folder / "step-000001")
    last = pruning.plan_pruning(folder, scan(folder), RetentionPolicy(1))[-1]
    assert (last.keep, last.reason) == (True, "zrun has not written export in it")
    pruning.delete(folder, decided_before)
    pruning.remove_steps(folder, [1])
    assert steps(folder) == [3, 1]


def test_a_replaced_checkpoint_with_added_files_is_set_aside_for_good(folder: Path) -> None:
    add_export(folder / "step-000001")
    warnings: list[str] = []
    assert not pruning.discard_save(folder, folder / "step-000001", warnings.append)
    assert not any(pruning.delete_leftover(folder, one) for one in list_leftovers(folder, 0.0))
    (export,) = folder.rglob("export")
    assert (steps(folder), str(export.parent) in warnings[0]) == ([3, 2], True)


def test_a_folder_that_only_has_the_name_of_a_checkpoint_is_not_pruned_as_damaged(folder: Path) -> None:
    export = add_export(folder / "step-000009")
    pruning.delete(folder, pruning.plan_pruning(folder, scan(folder), RetentionPolicy(1), damaged_too=True))
    assert export.exists()
