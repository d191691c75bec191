"""Reads from real DataLoaders reach the time account. A fake clock advances only in the dataset and in the workers' start."""

import sys
import threading
import time

import pytest
from tests.worker.hooked import install  # noqa: F401 - a fixture
from torch.utils.data import DataLoader

from zrun.core.ipc.heartbeat import Phase, create_heartbeat
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.core.ipc.time_account import Part
from zrun.watch.rank.context import RankContext


class Script:
    """A rank after its first step, and a dataset whose two samples take a second each."""

    def __init__(self, path):
        create_heartbeat(path, 0, 1, 0.0)
        self.now = 100.0
        self.rank = RankContext(0, 1, 1, RankSettings(), heartbeat=HeartbeatWriter(path))
        self._reader = HeartbeatReader(path)

    def __len__(self):
        return 2

    def __getitem__(self, index):
        self.now += 1
        return index

    def ends_step(self):
        self.rank.heartbeat.complete_step(self.rank.heartbeat.completed_step() + 1, 0.0)
        return self._reader.read()


@pytest.fixture
def script(tmp_path, monkeypatch, install):  # noqa: F811
    one = Script(tmp_path / "deck")
    monkeypatch.setattr(time, "monotonic", lambda: one.now)
    install(one.rank, "read-times")
    one.ends_step()
    return one


def test_the_loader_that_costs_most_is_named_with_the_scripts_line(script):
    line = sys._getframe().f_lineno + 1
    list(DataLoader(script))
    next(iter(DataLoader(script)))
    state = script.ends_step()
    assert state.time_account.seconds()["data"] == 3
    assert state.loader.where.endswith(f"test_reads.py:{line}")


def test_reads_in_an_evaluation_or_on_another_thread_are_no_wait_for_data(script):
    script.rank.enter_phase(Phase.EVAL)
    list(DataLoader(script))
    script.rank.enter_phase(Phase.STEP)
    thread = threading.Thread(target=list, args=[DataLoader(script)])
    thread.start()
    thread.join()
    account = script.ends_step().time_account
    assert (account.seconds()["eval"], account.seconds()["rest"], "data" in account.unmeasured_waits()) == (2, 2, True)


def test_a_loader_inside_a_dataset_counts_once_and_an_error_ends_the_read(script):
    class Nested(Script):
        def __init__(self):
            pass

        def __getitem__(self, index):
            list(DataLoader(script))
            raise KeyError(index)

    with pytest.raises(KeyError):
        list(DataLoader(Nested()))
    list(DataLoader(script))
    assert script.ends_step().time_account.seconds()["data"] == 4


@pytest.mark.forks
def test_the_start_of_workers_is_a_wait_of_its_own(script):
    class Sampler(list):
        def __iter__(self):
            script.now += 5
            return super().__iter__()

    assert len(list(DataLoader(script, sampler=Sampler([0, 1]), num_workers=1))) == 2
    state = script.ends_step()
    assert (state.time_account.share(Part.WORKERS), state.loader.workers) == (1, 1)
