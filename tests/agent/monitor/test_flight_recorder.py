"""Collecting and parsing torch's flight recorder."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.agent.flight_recorder import entry, trace

from zrun.agent.monitor import flight_recorder
from zrun.agent.monitor.heartbeats import HeartbeatMonitor
from zrun.agent.monitor.log_steps import LogSteps
from zrun.core.ipc.heartbeat import create_heartbeat, heartbeat_path

RANK = """
import sys, time
from pathlib import Path
import torch
import torch.distributed as dist
from zrun.watch.collectives.flight_recorder import FlightDump
from zrun.watch.rank.context import arm
rank, folder = arm()
dist.init_process_group("gloo", init_method="file://" + sys.argv[1], rank=0, world_size=1)
for _ in range(3):
    dist.all_reduce(torch.ones(5))
dump = FlightDump(rank, folder / "rank-0.flight")
print("ready", flush=True)
while True:
    dump.poll(False)
    time.sleep(0.01)
"""


@pytest.mark.long
def test_a_living_ranks_recorder_is_put_into_the_incidents_folder(tmp_path: Path) -> None:
    shm, own, into = tmp_path / "shm", tmp_path / "attempt", tmp_path / "incident"
    for folder in (shm, own, into):
        folder.mkdir()
    create_heartbeat(heartbeat_path(shm, 0), 0, 1, 0.0)
    env = {"ZRUN_SHM_DIR": str(shm), "ZRUN_ATTEMPT_DIR": str(own), "RANK": "0", "WORLD_SIZE": "1"}
    with subprocess.Popen(
        [sys.executable, "-c", RANK, str(tmp_path / "store")], env=env, stdout=subprocess.PIPE, text=True
    ) as rank:
        try:
            assert rank.stdout is not None
            assert rank.stdout.readline() == "ready\n"
            heartbeats = HeartbeatMonitor(shm, [0], 0.0, LogSteps(None))
            asyncio.run(flight_recorder.collect(heartbeats, {0: rank.pid}, own, into, "a"))
            heartbeats.close()
        finally:
            rank.kill()
    [group] = flight_recorder.read((into / "flight" / "rank-0.json").read_text())
    assert (group.enqueued, group.finished, group.waits_for) == (3, 3, "")
    assert "rank 0: 3 enqueued, 3 finished" in (into / "flight" / "a.txt").read_text()
    assert not list(own.glob("*.flight"))


def test_a_rank_that_does_not_answer_leaves_nothing_and_costs_a_moment(tmp_path: Path) -> None:
    create_heartbeat(heartbeat_path(tmp_path, 0), 0, 1, 0.0)
    heartbeats = HeartbeatMonitor(tmp_path, [0], 0.0, LogSteps(None))
    asyncio.run(flight_recorder.collect(heartbeats, {0: os.getpid()}, tmp_path / "attempt", tmp_path / "incident", "a"))
    heartbeats.close()
    assert not (tmp_path / "incident").exists()


def test_an_exiting_rank_is_not_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flight_recorder, "ANSWER_S", 3600.0)
    create_heartbeat(heartbeat_path(tmp_path, 0), 0, 1, 0.0)
    heartbeats = HeartbeatMonitor(tmp_path, [0], 0.0, LogSteps(None))
    asked = flight_recorder.collect(
        heartbeats, {0: os.getpid()}, tmp_path / "a", tmp_path / "incident", "a", lambda rank: rank == 0
    )
    asyncio.run(asyncio.wait_for(asked, 60.0))
    heartbeats.close()


def test_torchs_own_dump_is_kept_without_being_unpickled(tmp_path: Path) -> None:
    (tmp_path / "attempt" / "flight").mkdir(parents=True)
    (tmp_path / "attempt" / "flight" / "rank_3").write_bytes(b"\x80\x04not opened")
    flight_recorder.copy_torch_dumps(tmp_path / "attempt", tmp_path / "incident")
    assert (tmp_path / "incident" / "flight" / "rank_3.pickle").read_bytes() == b"\x80\x04not opened"


def test_the_oldest_unfinished_collective_is_what_a_rank_waits_for() -> None:
    [group] = flight_recorder.read(
        trace(entry(1, retired=True), entry(2, retired=False, state="started"), entry(3, retired=False))
    )
    assert (group.enqueued, group.finished) == (3, 1)
    assert group.waits_for == "all_reduce #2 [[5]] started"


def test_a_rank_that_enqueued_fewer_collectives_is_reported() -> None:
    seen = {
        0: flight_recorder.read(trace(entry(5, retired=False))),
        1: flight_recorder.read(trace(entry(3, retired=True))),
    }
    assert "rank 1: 3 enqueued, 2 behind, 3 finished" in flight_recorder.table(seen)


def test_an_invalid_recording_yields_nothing() -> None:
    for text in ("", "null", "[]", '{"entries": 1}', '{"entries": [1, null]}', '{"entries": [{}]}', "{"):
        for group in flight_recorder.read(text):
            assert group.enqueued == 0
