"""Observing ranks from outside, and reporting pauses promptly."""

import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from zrun.agent import reporting
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import NodeState
from zrun.agent.monitor.heartbeats import HeartbeatMonitor
from zrun.agent.monitor.log_steps import LogSteps
from zrun.agent.monitor.process_sample import BUSY_IO, ProcessSample
from zrun.core.host import procfs
from zrun.core.ipc.heartbeat import Flag, create_heartbeat, heartbeat_path
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.rows import RankRow, RowFlag


class Rank:
    """This very process as rank 0, and an agent that looks at it at times of the test's own."""

    def __init__(self, folder: Path) -> None:
        create_heartbeat(heartbeat_path(folder, 0), rank=0, attempt=1, made_at=1.0)
        self._folder = folder
        self.writer = HeartbeatWriter(heartbeat_path(folder, 0))
        self.writer.begin_step(5, None)
        self.began = time.monotonic()
        self.heartbeats = HeartbeatMonitor(folder, [0], self.began - 1.0, LogSteps(None))
        self.story = WorkerRecord(0)
        self.story.pid = os.getpid()
        self.look(-1.0)

    def writes(self, size: int) -> None:
        (self._folder / "saved").write_bytes(b"x" * size)

    def look(self, after_s: float) -> RowFlag:
        return self.row(after_s).flags

    def row(self, after_s: float) -> RankRow:
        """That is reported `after_s` after the step began."""
        self.story.heartbeat = self.heartbeats.read()[0]
        [row] = self.heartbeats.rows({0: self.story}, self.began + after_s)
        return row


def test_files_that_moved_before_a_rank_stalled_do_not_make_it_busy(tmp_path: Path) -> None:
    rank = Rank(tmp_path)
    rank.writes(4 * BUSY_IO)
    assert RowFlag.IO_MOVING not in rank.look(0.5), "that was the save of its last step"
    assert RowFlag.IO_MOVING not in rank.look(1.5)


def test_files_that_move_while_a_rank_stalls_make_it_busy(tmp_path: Path) -> None:
    rank = Rank(tmp_path)
    rank.look(0.5)
    rank.writes(4 * BUSY_IO)
    assert RowFlag.IO_MOVING in rank.look(1.5)


WORKS = "import time\nwhile time.process_time() < 0.5: pass\nprint(flush=True)\ninput()"


def test_a_rank_whose_child_works_is_busy_also_once_that_child_has_ended(tmp_path: Path) -> None:
    rank = Rank(tmp_path)
    rank.look(0.0)
    with subprocess.Popen([sys.executable, "-c", WORKS], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        assert rank.row(1.0).cpu_cores_used >= 0.4, "it works now"
        child.communicate(b"\n")
    assert rank.row(2.0).cpu_cores_used < 0.4, "it did nothing more"
    subprocess.run([sys.executable, "-c", WORKS], input=b"\n", stdout=subprocess.DEVNULL, check=True)
    assert rank.row(3.0).cpu_cores_used >= 0.4, "it came and went between two looks"


class Pausing:
    """A node with one rank of 50 ms a step that has stood still since time 10."""

    def __init__(self, folder: Path, step_s: float = 0.05) -> None:
        rank = Rank(folder)
        rank.writer.complete_step(5, step_s)
        self.state = NodeState("toy", "a", setup=False, exit_s=60.0, setup_s=None, standby_bytes=0)
        story = self.state.record.worker(0)
        story.pid, story.heartbeat = 1, replace(rank.heartbeats.read()[0], progress_at=10.0)

    def told(self, until_s: float) -> int:
        """How often it is told at once in so many seconds from then on."""
        seen: list[tuple[object, ...]] = []
        for tick in range(int(until_s * 20)):
            self.state.now = 10.0 + tick / 20
            if not seen or seen[-1] != reporting.urgent_fields(self.state):
                seen.append(reporting.urgent_fields(self.state))
        return len(seen) - 1


def test_a_pause_much_longer_than_a_step_is_reported_more_than_once_a_second(tmp_path: Path) -> None:
    assert 4 <= Pausing(tmp_path).told(until_s=3.0) <= 6


def test_long_lasting_and_ordinary_pauses_are_reported_at_the_usual_rate(tmp_path: Path) -> None:
    (tmp_path / "slow").mkdir()
    assert Pausing(tmp_path / "slow", step_s=4.0).told(until_s=15.0) == 0
    (tmp_path / "long").mkdir()
    node = Pausing(tmp_path / "long")
    assert node.told(until_s=60.0) == node.told(until_s=11.0)


@pytest.mark.parametrize(
    ("flag", "states", "is_work"),
    [(Flag.FINISHED, "SRRS" * 20, False), (Flag.FINISHED, "R" * 20, True), (Flag.ERROR_REPORT, "SRS", True)],
    ids=["polling", "starved", "raised"],
)
def test_at_exit_a_moment_in_state_r_is_no_work(tmp_path, monkeypatch, flag, states, is_work):
    rank = Rank(tmp_path)
    heartbeat = replace(rank.heartbeats.read()[0], flags=flag)
    monkeypatch.setattr(rank.heartbeats._readers[0], "read", lambda: heartbeat)
    monkeypatch.setattr(ProcessSample, "measure", lambda *_: (0.01, False))
    stat = procfs.read_stat()
    for tick, state in enumerate(states):
        monkeypatch.setattr(procfs, "read_stat", lambda _pid, state=state: stat._replace(state=state))
        rank.heartbeats.sample({0: os.getpid()}, rank.began + 0.25 * tick)
        worked_at = rank.heartbeats.read()[0].worked_at
    assert bool(worked_at) is is_work
