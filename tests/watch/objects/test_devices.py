"""The CUDA-only calls, against stand-ins for the CUDA runtime and NCCL."""

import os
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from zrun.core.hooks import patches
from zrun.watch.objects import host_memory
from zrun.watch.objects.devices import communicator_failure
from zrun.watch.objects.host_memory import HostBuffer, allocate_host

CUDA = [torch.device("cuda", 1)]


@pytest.mark.parametrize(("status", "unregistered"), [(0, 1), (2, 0)])
def test_exactly_the_needed_bytes_are_pinned_until_the_buffer_is_dropped(monkeypatch, status, unregistered):
    runtime = Mock(**{"cudaHostRegister.return_value": status})
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "set_device", Mock())
    monkeypatch.setattr(torch.cuda, "device", nullcontext)
    monkeypatch.setattr(host_memory, "PIECE_BYTES", 1 << 62)  # a real boundary could fall into the buffer
    buffer = HostBuffer(torch.empty(33 << 10, dtype=torch.uint8), CUDA)
    runtime.cudaHostRegister.assert_called_once_with(buffer.data.data_ptr(), 33 << 10, 1)
    runtime.cudaHostUnregister.assert_not_called()
    del buffer
    assert runtime.cudaHostUnregister.call_count == unregistered


def test_after_a_refusal_the_pinned_pieces_stay_pinned_and_there_is_one_warning(monkeypatch):
    runtime = Mock(**{"cudaHostRegister.side_effect": [0, 0, 2, 2]})
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "set_device", Mock())
    monkeypatch.setattr(torch.cuda, "device", nullcontext)
    monkeypatch.setattr(host_memory, "PIECE_BYTES", 1 << 20)
    monkeypatch.setattr(patches, "_process", [])
    patches.configure((), (warnings := []).append)
    buffers = [HostBuffer(allocate_host(8 << 20), CUDA) for _ in range(2)]
    first, second, *_ = (call.args for call in runtime.cudaHostRegister.call_args_list)
    assert (first[0], first[0] + first[1], second[1]) == (buffers[0].data.data_ptr(), second[0], 1 << 20)
    assert len(warnings) == 1
    assert "of 8 MiB of host memory (error 2)" in warnings[0]
    buffers.clear()
    assert [call.args[0] for call in runtime.cudaHostUnregister.call_args_list] == [first[0], second[0]]


@pytest.mark.forks
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_inherit_the_bytes_of_a_host_buffer():
    data = allocate_host(4096).fill_(7)
    if (child := os.fork()) == 0:
        os._exit(data[0].item())
    assert (os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), data[0].item()) == (0, 7)


def test_a_communicator_that_reports_an_error_is_named(monkeypatch):
    gloo, nccl = Mock(**{"_get_backend.side_effect": RuntimeError}), Mock(group_name="3")
    monkeypatch.setattr(dist, "is_initialized", lambda: True)
    monkeypatch.setattr(dist.distributed_c10d, "_world", Mock(pg_map=[gloo, nccl]))
    status = nccl._get_backend().get_error()
    status.name = "SUCCESS"
    assert communicator_failure(CUDA) is None
    status.name = "COMM_ERROR"
    assert communicator_failure(CUDA) == "process group 3 reports COMM_ERROR"
