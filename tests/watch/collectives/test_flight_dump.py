"""A rank's flight recorder dump. NCCL's dump function is a stand-in, because a CPU build has none."""

import importlib
import json
import threading

import pytest
from tests.support.agent.flight_recorder import entry, trace
from torch._C import _distributed_c10d as c10d

from zrun.agent.monitor import flight_recorder
from zrun.core.ipc.heartbeat import create_heartbeat
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.watch.collectives.flight_recorder import FlightDump
from zrun.watch.rank.context import RankContext


@pytest.fixture
def ask(tmp_path):
    importlib.import_module("zrun.watch.collectives.recorder")  # as in a rank that has imported torch
    create_heartbeat(tmp_path / "heartbeat", 0, 1, 0.0)
    dump = FlightDump(RankContext(0, 1, 1, RankSettings(), HeartbeatWriter(tmp_path / "heartbeat")), tmp_path / "dump")

    def ask():
        HeartbeatReader(tmp_path / "heartbeat").request_flight_dump()
        dump.poll(at_boundary=False)
        return dump.thread

    return ask


def test_both_recorders_are_merged_without_blocking_the_watcher(ask, tmp_path, monkeypatch):
    driver_answers = threading.Event()
    gloo, nccl = trace(entry(9, retired=True) | {"profiling_name": "gloo:barrier"}), trace(entry(4, retired=False))
    monkeypatch.setattr(c10d, "_dump_fr_trace_json", lambda: gloo, raising=False)
    monkeypatch.setattr(c10d, "_dump_nccl_trace_json", lambda: driver_answers.wait() and nccl, raising=False)
    thread = ask()
    driver_answers.set()
    thread.join()
    groups = flight_recorder.read((tmp_path / "dump").read_text())
    assert [(group.enqueued, group.finished) for group in groups] == [(9, 9), (4, 0)]


def test_a_torch_without_a_flight_recorder_says_so(ask, tmp_path, monkeypatch):
    monkeypatch.delattr(c10d, "_dump_fr_trace_json", raising=False)
    monkeypatch.delattr(c10d, "_dump_nccl_trace_json", raising=False)
    ask().join()
    assert "no flight recorder" in json.loads((tmp_path / "dump").read_text())["unavailable"]


@pytest.mark.disables_hooks
def test_a_failing_dump_warns_once(ask, monkeypatch, capsys):
    monkeypatch.setattr(c10d, "_dump_nccl_trace_json", lambda: 1 / 0, raising=False)
    ask().join()
    ask().join()
    assert capsys.readouterr().err.count("flight recorder dump was disabled") == 1
