"""Under Trainer and Lightning, the audit reads no tensor if that could kill or stall the rank."""

import os
from unittest.mock import Mock

import pytest
import torch

from zrun.state.audit.variables import mapped_memory
from zrun.state.audit.variables.mapped_memory import MappedMemory


def test_weights_whose_mapped_file_has_become_shorter_are_not_read(tmp_path):
    file = tmp_path / "weights.pt"
    torch.save({"weight": torch.ones(512, 512)}, file)
    weight = torch.load(file, mmap=True)["weight"]
    can_read = [MappedMemory().can_read(weight)]
    os.truncate(file, file.stat().st_size // 2)  # as a save of 16-bit weights to that path does
    can_read.append(MappedMemory().can_read(weight))
    assert can_read == [True, False]


@pytest.mark.parametrize("records_history", [False, True])
def test_no_snapshot_is_taken_of_an_allocator_that_records_its_history(monkeypatch, records_history):
    segments = [{"address": 64 * pool, "total_size": 64, "segment_pool_id": (0, pool)} for pool in (0, 1)]
    monkeypatch.setattr(torch.cuda, "memory_snapshot", snapshot := Mock(return_value=segments))
    monkeypatch.setattr(torch._C, "_cuda_isHistoryEnabled", lambda: records_history, raising=False)
    assert mapped_memory._list_default_segments() == ([] if records_history else [range(64)])
    assert snapshot.called != records_history
