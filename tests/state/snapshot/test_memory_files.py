"""Snapshot files are valid only when complete, and respect the memory limit."""

import mmap
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from zrun.core.errors import CheckpointError
from zrun.core.host import syscalls
from zrun.core.ipc.snapshots import allocated_bytes, free_unless_mapped
from zrun.state.snapshot import slot as snapshot_slot


@pytest.fixture
def path() -> Iterator[str]:
    handle = syscalls.anonymous_file("zrun-test")
    yield f"/proc/self/fd/{handle}"
    os.close(handle)


def tensors() -> list[torch.Tensor]:
    return [torch.arange(5.0), torch.tensor(7), torch.ones(0), torch.rand(3, 300).t()]


def filled(path, given):
    slot = snapshot_slot.Slot(path)
    slot.reserve(given)
    slot.fill(given)
    return slot


def test_a_slot_reuses_its_memory_and_loses_its_seal_before_it_is_overwritten(path, monkeypatch):
    slot = filled(path, [torch.zeros(4, dtype=torch.uint8)])
    slot.seal({"step": 4, "padding": "x" * 100})
    monkeypatch.setattr("zrun.state.tensors.allowance.free_memory", lambda: 0)
    newer = [torch.ones(4, dtype=torch.uint8)]
    slot.reserve(newer)
    assert snapshot_slot.read(path) is None
    slot.fill(newer)
    slot.seal({"step": 5})
    assert snapshot_slot.read(path)["step"] == 5
    assert list(Path(path).read_bytes()[:4]) == [1, 1, 1, 1]


def test_the_next_attempt_reuses_the_pages_of_a_slot(path):
    filled(path, [torch.full((1 << 20,), 7, dtype=torch.uint8)]).seal({"step": 4})
    later = snapshot_slot.Slot(path)
    later.reserve([torch.empty(1 << 20, dtype=torch.uint8)])
    assert snapshot_slot.read(path) is None
    assert later.copies[0].eq(7).all()


def test_an_old_seal_does_not_survive_at_the_end_of_a_larger_slot(path):
    slot = filled(path, tensors())
    slot.seal({"padding": ""})
    slot.seal({"padding": "x" * (-Path(path).stat().st_size % mmap.PAGESIZE)})
    size = Path(path).stat().st_size
    assert snapshot_slot.read(path) is not None
    snapshot_slot.Slot(path).reserve([torch.empty(size - 64, dtype=torch.uint8)])
    assert Path(path).stat().st_size == size
    assert snapshot_slot.read(path) is None


def test_a_sealed_copy_is_read_back_with_digests_of_its_bytes(path: str) -> None:
    given = tensors()
    filled(path, given).seal({"step": 4})
    about = snapshot_slot.read(path)
    assert about is not None
    assert about["step"] == 4
    data = Path(path).read_bytes()
    begin, end, _ = about["spans"][3]
    assert data[begin:end] == bytes(given[3].contiguous().view(torch.uint8).flatten().tolist())
    assert [end - begin for begin, end, _ in about["spans"]] == [20, 8, 0, 3600]


def test_a_copy_that_was_never_sealed_does_not_count(path: str) -> None:
    filled(path, tensors()).seal({"step": 4})
    unsealed = filled(path, tensors())
    assert snapshot_slot.read(path) is None
    unsealed.seal({"step": 5})
    assert (snapshot_slot.read(path) or {})["step"] == 5


@pytest.mark.parametrize("at", range(1, 400, 37))
def test_an_altered_seal_or_metadata_invalidates_the_copy(path: str, at: int) -> None:
    filled(path, tensors()).seal({"step": 4})
    size = Path(path).stat().st_size
    handle = os.open(path, os.O_RDWR)
    byte = os.pread(handle, 1, size - at)
    os.pwrite(handle, bytes([byte[0] ^ 1]), size - at)
    os.close(handle)
    assert snapshot_slot.read(path) is None


def test_a_copy_that_would_take_what_the_machine_needs_is_refused(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zrun.state.tensors.allowance.free_memory", lambda: 4000)
    with pytest.raises(CheckpointError, match="too little host memory"):
        filled(path, tensors())
    assert Path(path).stat().st_size == 0


def test_the_agent_frees_a_slot_only_once_no_rank_has_it_mapped(path):
    slot = snapshot_slot.Slot(path)
    slot.reserve([torch.ones(9)])
    free_unless_mapped(path)
    assert allocated_bytes(path)
    slot.release()
    free_unless_mapped(path)
    assert Path(path).stat().st_size == allocated_bytes(path) == 0


@pytest.fixture
def large(monkeypatch):
    """Tensors that fill four pieces."""
    monkeypatch.setattr(snapshot_slot, "_PIECE_BYTES", 4 << 20)
    return [torch.full((15 << 20,), 7, dtype=torch.uint8)]


def test_a_large_slot_is_allocated_in_pieces_and_only_while_there_is_room(path, large, monkeypatch):
    slot = snapshot_slot.Slot(path)
    slot.prepare(large, keep_content=False)
    assert allocated_bytes(path) == 0
    slot.allocate_piece()
    assert allocated_bytes(path) == 4 << 20

    monkeypatch.setattr("zrun.state.tensors.allowance.free_memory", lambda: 0)
    with pytest.raises(CheckpointError, match="too little host memory"):
        slot.reserve(large)
    assert allocated_bytes(path) == 0


@pytest.mark.parametrize("size", [9 << 20, 15 << 20, 20 << 20])
def test_an_inherited_snapshot_stays_intact_while_its_slot_is_prepared(path, large, size):
    filled(path, large).seal({"step": 4})
    before = Path(path).read_bytes()
    newer = [torch.ones(size, dtype=torch.uint8)]
    slot = snapshot_slot.Slot(path)
    slot.prepare(newer, keep_content=True)
    while not slot.is_allocated:
        slot.allocate_piece()
    assert Path(path).read_bytes() == before

    slot.reserve(newer)
    assert snapshot_slot.read(path) is None
    slot.fill(newer)
    slot.seal({"step": 5})
    assert snapshot_slot.read(path)["step"] == 5


def test_a_slot_gives_back_its_memory_once_the_snapshots_are_much_smaller(path, large):
    filled(path, large).reserve(tensors())
    assert allocated_bytes(path) <= 2 << 20
