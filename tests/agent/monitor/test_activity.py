"""Signs of work in a stalled rank, played by this process, and logged NCCL errors."""

import os
import socket
import subprocess
import time
from dataclasses import replace

import pytest
from tests.support.agent.node_machine import heartbeat

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.communicator_errors import CommunicatorErrors
from zrun.agent.monitor.process_sample import ProcessSample
from zrun.agent.monitor.sampler import Sampler, Totals, has_new_child
from zrun.core.host import procfs
from zrun.core.ipc.heartbeat import Flag


class Lingering(Sampler):
    """Measures this process as a rank whose script has finished. The test decides its file I/O."""

    def __init__(self):
        super().__init__()
        self.sample = ProcessSample(Totals(at=0.0))
        self.file_bytes = 0

    def read(self, *args, **kwargs):
        return replace(super().read(*args, **kwargs), file_bytes=self.file_bytes)


def transfers(sampler, now, file_bytes=0):
    sampler.file_bytes = file_bytes
    worker = WorkerRecord(0, os.getpid(), heartbeat(0, flags=Flag.FINISHED))
    sampler.sample.measure(worker, now, now, sampler, rank_pids=procfs.children(os.getpid()))
    return sampler.sample.lingers_actively


@pytest.mark.parametrize(("size", "to_store", "counts"), [(8000, False, True), (50, False, False), (8000, True, False)])
def test_network_traffic_counts_except_heartbeats_and_the_store(size, to_store, counts):
    sampler = Lingering()
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        sampler.store_port = server.getsockname()[1] if to_store else 0
        with server.accept()[0] as peer:
            assert not transfers(sampler, 1.0)
            peer.sendall(bytes(size))
            client.recv(size, socket.MSG_WAITALL)
            assert transfers(sampler, 2.0) is counts


def test_an_unfinished_line_of_output_counts(tmp_path):
    sampler, output = Lingering(), tmp_path / "out"
    sampler.output_files = {0: [output]}
    output.touch()
    assert not transfers(sampler, 1.0)
    output.write_text("\r3%")
    assert transfers(sampler, 2.0)
    assert not transfers(sampler, 3.0)


def test_slow_file_io_counts_except_the_dumps_that_the_agent_asked_for():
    sampler = Lingering()
    assert not transfers(sampler, 1.0)
    assert transfers(sampler, 2.0, file_bytes=5000)
    sampler.expect_dumps(2.5)
    assert not transfers(sampler, 3.0, file_bytes=10000)


def test_only_a_child_started_during_the_stall_counts():
    stalled_at = time.monotonic()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert has_new_child([child.pid], stalled_at)
        assert not has_new_child([os.getpid()], stalled_at)
    assert not has_new_child([child.pid], stalled_at)


LOGGED = (
    "[E ProcessGroupNCCL.cpp:1] [Rank 1] Collective WorkNCCL(SeqNum=7, OpType=ALLREDUCE, Timeout(ms)=600000) "
    "raised the following async exception: NCCL error: unhandled system error"
)


@pytest.mark.parametrize("texts", [[f"loss 1\n{LOGGED}\nmore\n"], [["loss 1", LOGGED, "more"]]])
def test_a_logged_nccl_error_is_reported_until_the_rank_recovers(texts):
    errors = CommunicatorErrors({})
    errors.scan(1, texts, 100.0)
    assert errors.unresolved({1: 100.5}) == {"1": "NCCL error: unhandled system error"}
    assert errors.unresolved({1: 120.0}) == {}


def test_the_cause_of_an_nccl_error_is_found_in_a_later_block():
    errors = CommunicatorErrors({})
    errors.scan(1, [f"{LOGGED}\nncclSystemError: System call failed.\nLast error:\n"], 100.0)
    errors.scan(1, [["NET/IB: status=12", "Exception raised from checkForNCCLErrorsInternal"]], 100.1)
    assert errors.unresolved({}) == {"1": "NCCL error: unhandled system error; last error: NET/IB: status=12"}


def test_an_error_of_the_new_nccl_backend_is_reported_unless_the_script_reconfigures_the_group():
    errors = CommunicatorErrors({})
    errors.scan(0, ["[TC][rank=0][name=0] Async error on rank 0: unhandled system error (reconfigurable mode)\n"], 1.0)
    errors.scan(1, ["[TC][rank=1][name=0] nccl hit async error on rank 1: unhandled system error\nmore\n"], 1.0)
    assert errors.unresolved({}) == {"1": "unhandled system error"}


def test_a_job_that_handles_nccl_errors_itself_is_left_to_it():
    errors = CommunicatorErrors({"TORCH_NCCL_ASYNC_ERROR_HANDLING": "2"})
    errors.scan(1, [LOGGED], 100.0)
    assert errors.unresolved({1: 100.0}) == {}
