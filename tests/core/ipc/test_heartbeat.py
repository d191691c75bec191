"""The heartbeat block (rank to agent) and the control block (agent to rank)."""

import os
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zrun.core.batches.batch_id import BatchId
from zrun.core.ipc import heartbeat as d
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter


@pytest.fixture
def both(tmp_path: Path) -> tuple[HeartbeatWriter, HeartbeatReader]:
    path = d.heartbeat_path(tmp_path, 3)
    d.create_heartbeat(path, rank=3, attempt=2, made_at=1.0)
    reader = HeartbeatReader(path)
    return HeartbeatWriter(path), reader


def test_the_agent_reads_what_the_rank_wrote(both: tuple[HeartbeatWriter, HeartbeatReader]) -> None:
    writer, reader = both
    writer.enter_phase(d.Phase.OWN, "tokenize")
    writer.begin_step(7, BatchId(1, 7, 0x7F3A9C21))
    writer.complete_step(7, 0.05)
    writer.raise_flag(d.Flag.STOPS_AT_STEP | d.Flag.DUMP_READY)
    writer.set_total(100)
    state = reader.read()
    assert (state.rank, state.attempt, state.pid) == (3, 2, os.getpid())
    assert (state.phase, state.phase_name) == (d.Phase.OWN, "tokenize")
    assert (state.step, state.completed_step, state.total_steps, state.step_s) == (7, 7, 100, 0.05)
    assert str(state.batch) == "e1-s000007-7f3a9c21"
    assert state.flags == d.Flag.STOPS_AT_STEP | d.Flag.DUMP_READY
    assert state.progress_count == 3


def test_a_copy_in_memory_is_reported_with_its_step_also_when_that_is_0(
    both: tuple[HeartbeatWriter, HeartbeatReader],
) -> None:
    writer, reader = both
    assert reader.read().snapshot_step is None
    writer.record_snapshot(0, 1024)
    assert (reader.read().snapshot_step, reader.read().memory_bytes) == (0, 1024)


def test_a_rank_inside_a_collective_is_seen_there_and_the_ring_keeps_the_last_64(
    both: tuple[HeartbeatWriter, HeartbeatReader],
) -> None:
    writer, reader = both
    for _ in range(100):
        writer.leave_collective(writer.enter_collective(d.OP_CODE["all_reduce"], 5, 1024))
    writer.enter_collective(d.OP_CODE["broadcast"], 6, 16)
    state = reader.read()
    assert state.in_collective
    assert (state.collectives_entered, state.collectives_finished, state.coll_op, state.coll_group) == (
        101,
        100,
        "broadcast",
        6,
    )
    assert writer.current_collective_name() == "broadcast #101"
    ring = reader.read_recent_collectives()
    assert [r.sequence for r in ring] == list(range(38, 102))
    assert ring[-1].left_at == 0.0
    assert ring[-2].left_at > 0.0


def test_a_stop_request_is_read_acknowledged_and_confirmed(both: tuple[HeartbeatWriter, HeartbeatReader]) -> None:
    writer, reader = both
    assert writer.stop_request() is None
    reader.write_order(d.StopKind.STOP, sequence=4, step=41, confirmed=0, deadline=99.0)
    asked = writer.stop_request()
    assert asked is not None
    assert (asked.kind, asked.sequence, asked.step, asked.confirmed) == (d.StopKind.STOP, 4, 41, False)
    writer.acknowledge(4)
    assert reader.read().acknowledged_request_number == 4
    reader.write_order(d.StopKind.STOP, sequence=4, step=41, confirmed=4, deadline=99.0)
    again = writer.stop_request()
    assert again is not None
    assert again.confirmed


@given(st.dictionaries(st.text(max_size=8), st.floats(allow_nan=False) | st.integers(), max_size=40))
def test_metrics_are_read_atomically(tmp_path_factory: pytest.TempPathFactory, metrics: dict[str, float]) -> None:
    path = tmp_path_factory.mktemp("heartbeat") / "deck.0"
    d.create_heartbeat(path, rank=0, attempt=1, made_at=0.0)
    writer, reader = HeartbeatWriter(path), HeartbeatReader(path)
    writer.put_metrics({"loss": 1.5})
    writer.put_metrics(metrics)
    assert reader.read().metrics in ({"loss": 1.5}, metrics)


def test_a_file_that_is_no_heartbeat_is_refused(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(b"\0" * d.SIZE)
    with pytest.raises(ValueError, match="not a heartbeat"):
        HeartbeatWriter(tmp_path / "x")
    with pytest.raises(ValueError, match="not a heartbeat"):
        HeartbeatReader(tmp_path / "x")


def test_the_ring_says_which_collectives_block(both: tuple[HeartbeatWriter, HeartbeatReader]) -> None:
    writer, reader = both
    for blocking in (False, True, False):
        writer.enter_collective(1, 7, 8, blocking=blocking)
    assert [record.blocking for record in reader.read_recent_collectives()] == [False, True, False]


def test_a_heartbeat_of_the_watcher_is_seen(both: tuple[HeartbeatWriter, HeartbeatReader]) -> None:
    writer, reader = both
    assert reader.read().watcher_ran_at == 0.0
    before = time.monotonic()
    writer.record_watcher_alive()
    assert before <= reader.read().watcher_ran_at <= time.monotonic()


def test_the_step_of_a_snapshot_is_published(both: tuple[HeartbeatWriter, HeartbeatReader]) -> None:
    writer, reader = both
    writer.record_snapshot(25, 1024)
    assert reader.read().snapshot_step == 25
