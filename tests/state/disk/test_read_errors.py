"""A read error loses no checkpoint."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tests.support.state.checkpointer import Folder, Job, save

from zrun.core.errors import CheckpointError, LoadError, UnreadableError
from zrun.core.storage import reads
from zrun.core.storage.local import LocalDisk, LocalFile
from zrun.formats.checkpoint.directory import newest_complete, scan
from zrun.formats.checkpoint.verify import verify
from zrun.state.components.train_state import TrainState
from zrun.state.disk import candidates, read_agreement
from zrun.watch.errors.outages import find_outage_of


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Folder:
    monkeypatch.setattr(reads, "PAUSE_S", 0.0)
    made = Folder(tmp_path / "checkpoints")
    checkpointer = made.open()
    for step in (100, 200):
        save(checkpointer, Job(steps=1), step)
    return made


Fails = Callable[[int, int], list[int]]


@pytest.fixture
def fails(monkeypatch: pytest.MonkeyPatch) -> Fails:
    """The first so many reads of a checkpoint's bytes fail; the list grows with each."""
    real = LocalFile.read_into
    seen: list[int] = []

    def fails(code: int, times: int) -> list[int]:
        seen.clear()

        def read_into(self: LocalFile, view: memoryview, at: int) -> int:
            if len(seen) < times:
                seen.append(at)
                raise OSError(code, f"it fails: {os.strerror(code)}")
            return real(self, view, at)

        monkeypatch.setattr(LocalFile, "read_into", read_into)
        return seen

    return fails


@pytest.mark.parametrize("code", [errno.ESTALE, errno.EIO, errno.EMFILE, errno.ENOMEM])
def test_one_read_that_fails_is_tried_again(folder: Folder, fails: Fails, code: int) -> None:
    seen = fails(code, 1)
    restored = folder.restore(Job())
    assert (restored.progress.step, restored.skipped, len(seen)) == (200, [], 1)


def test_an_unavailable_server_does_not_select_an_older_checkpoint(folder: Folder, fails: Fails) -> None:
    for attempt in (2, 3):
        fails(errno.ESTALE, 2)
        with pytest.raises(CheckpointError, match=r"could not be read: rank 0: .*it fails") as caught:
            folder.restore(Job(), attempt=attempt)
        assert "nothing is lost" in caught.value.hint
    assert folder.restore(Job(), attempt=4).progress.step == 200


@pytest.mark.parametrize("code", [errno.EIO, errno.ESHUTDOWN])
def test_a_read_error_that_every_attempt_repeats_is_an_outage_and_no_damage(folder, fails, code):
    for attempt in (2, 3, 4):
        fails(code, 2)
        with pytest.raises(UnreadableError) as caught:
            folder.restore(Job(), attempt=attempt)
        assert find_outage_of(caught.value) == "storage"
    assert folder.restore(Job(), attempt=5).progress.step == 200


def test_verifying_finds_no_damage_in_a_read_error(folder, fails):
    fails(errno.EIO, 1)
    result = verify(folder.path / "step-000200")
    assert (result.ok, result.damage) == (False, [])


def test_an_error_of_the_device_is_retried_and_selects_no_older_checkpoint(folder, monkeypatch):
    load = TrainState.load
    errors = [RuntimeError("CUDA error: unspecified launch failure")] * 3

    def failing_load(*arguments):
        if errors:
            raise errors.pop()
        load(*arguments)

    monkeypatch.setattr(TrainState, "load", failing_load)
    with pytest.raises(LoadError, match="CUDA error"):
        folder.restore(Job(), attempt=2)
    assert folder.restore(Job(), attempt=3).progress.step == 200


@pytest.mark.parametrize(("times", "step"), [(1, 200), (99, None)])
def test_a_manifest_that_cannot_be_read_just_now_counts_as_there(
    folder: Folder, monkeypatch: pytest.MonkeyPatch, times: int, step: int | None
) -> None:
    real = LocalDisk.read
    seen: list[Any] = []

    def read(self: LocalDisk, place: Any) -> bytes:
        if place.parent.name == "step-000200" and len(seen) < times:
            seen.append(place)
            raise OSError(errno.ESTALE, "Stale file handle")
        return real(self, place)

    monkeypatch.setattr(LocalDisk, "read", read)
    if step is not None:
        assert folder.restore(Job()).progress.step == step
        return
    assert newest_complete(folder.path) == 200, "what is in memory of an older step is not taken for it"
    with pytest.raises(CheckpointError, match=r"could not be read: .*Stale"):
        folder.restore(Job())
    monkeypatch.setattr(LocalDisk, "read", real)
    assert [f.state for f in scan(folder.path)] == ["complete", "complete"]


@pytest.mark.parametrize("times", [1, 4])
def test_a_transient_missing_file_is_retried(folder, fails, times):
    fails(errno.ENOENT, times)
    restored = folder.restore(Job())
    assert (restored.progress.step, restored.skipped) == (200, [])


def test_a_listed_file_that_is_never_found_fails_the_attempt_and_keeps_the_checkpoint(folder, fails):
    fails(errno.ENOENT, 1 + read_agreement._MISSING_RETRIES)
    with pytest.raises(CheckpointError, match="could not be read"):
        folder.restore(Job())
    assert folder.restore(Job(), attempt=3).progress.step == 200


@pytest.mark.parametrize("name", ["manifest.json", "rank-0.safetensors"])
def test_a_missing_file_selects_an_older_checkpoint_only_if_it_stays_missing(folder, monkeypatch, name):
    file = folder.path / "step-000200" / name
    hidden = file.rename(folder.path / "hidden")
    assert folder.restore(Job()).progress.step == 100
    monkeypatch.setattr(candidates, "time", SimpleNamespace(sleep=lambda _: hidden.rename(file)))
    assert folder.restore(Job()).progress.step == 200
