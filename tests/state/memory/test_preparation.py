"""A thread pins a large slot in pieces, at the node's pace."""

import threading
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
import torch

from zrun.state.memory import preparation as slot_preparation
from zrun.state.memory.measurements import SlotState
from zrun.state.snapshot.slot import Slot, read

CUDA = torch.device("cuda", 1)


def test_pinning_rests_after_each_piece_and_can_be_stopped_and_continued(tmp_path, monkeypatch):
    runtime = Mock(**{"cudaHostRegister.return_value": 0})
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "device", nullcontext)
    monkeypatch.setattr("zrun.watch.device.threads.bind_thread", Mock())
    monkeypatch.setattr("zrun.watch.objects.host_memory.PIECE_BYTES", 1 << 20)
    monkeypatch.setattr("zrun.state.snapshot.slot._PIECE_BYTES", 1 << 20)
    monkeypatch.setattr("zrun.state.snapshot.slot.accelerators", lambda _: {CUDA})
    path = tmp_path / "slot"
    path.touch()
    slot = Slot(str(path))
    slot.reserve([torch.empty(4 << 20, dtype=torch.uint8)])
    runtime.cudaHostRegister.assert_not_called()

    is_resting = threading.Event()
    runtime.cudaHostRegister.side_effect = lambda *_: is_resting.set() or 0
    monkeypatch.setattr(slot_preparation, "_PINNING_SHARE", 1e-9)
    preparation = slot_preparation.SlotPreparation(8, pytest.fail)
    preparation.start(slot, CUDA)
    assert is_resting.wait(60)
    assert preparation.state is SlotState.PINNING
    preparation.cancel_and_wait()
    assert runtime.cudaHostRegister.call_count == 1

    monkeypatch.setattr(slot_preparation, "_PINNING_SHARE", 0.5)
    preparation = slot_preparation.SlotPreparation(8, pytest.fail)
    preparation.start(slot, CUDA)
    preparation._thread.join()
    assert preparation.state is SlotState.READY
    assert sum(call.args[1] for call in runtime.cudaHostRegister.call_args_list) == path.stat().st_size

    slot.release()
    assert runtime.cudaHostUnregister.call_count == runtime.cudaHostRegister.call_count


def test_a_large_slot_keeps_its_mapping_and_its_snapshot_when_the_state_grows_a_little(tmp_path, monkeypatch):
    monkeypatch.setattr("zrun.state.snapshot.slot._PIECE_BYTES", 1 << 20)
    path = tmp_path / "slot"
    path.touch()
    state = [torch.ones(4 << 20, dtype=torch.uint8)]
    slot = Slot(str(path))
    slot.reserve(state)
    mapping = slot._buffer

    state.append(torch.ones(25_000, dtype=torch.uint8))
    slot.reserve(state)
    assert slot._buffer is mapping
    slot.fill(state)
    slot.seal({"step": 7})

    state.append(torch.ones(25_000, dtype=torch.uint8))
    after_restart = Slot(str(path))
    after_restart.prepare(state, keep_content=True)
    assert not after_restart.is_allocated, "it is mapped, and can be prepared in the background"
    assert read(str(path))["step"] == 7
