"""When a rank prefetches its snapshot, and when it gives up what it has prefetched."""

import os
import threading
from types import SimpleNamespace

import pytest

from zrun.core import env
from zrun.core.ipc.heartbeat import RankMemory
from zrun.core.ipc.settings import RankSettings
from zrun.state.snapshot import files, prefetch
from zrun.state.tensors import allowance
from zrun.worker import script_support
from zrun.worker.rank.context import RankContext


def join_threads():
    for thread in threading.enumerate():
        if thread.name == "zrun-prefetch":
            thread.join()


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setenv(env.ATTEMPT_DIR, str(tmp_path))
    monkeypatch.setattr(script_support.launcher_variables, "apply", lambda _: None)
    monkeypatch.setattr(script_support, "ScriptChildren", lambda _: SimpleNamespace(sweep=bool))
    monkeypatch.setattr(prefetch, "_running", {})
    monkeypatch.setattr(allowance, "_heartbeats", [])

    def prepare(attempt=2, left=b"a snapshot", **settings):
        (slot := tmp_path / "slot").write_bytes(left)
        monkeypatch.setattr(files, "list_snapshot_files", lambda _: {0: {"a": str(slot)}})
        heartbeat = SimpleNamespace(completed=int, memory_wanted=lambda _: False, put_staged_bytes=int)
        rank = RankContext(0, 1, attempt, RankSettings(**{"memory_every": "auto"} | settings), heartbeat)
        script_support.prepare(rank, ["train.py"])
        return rank

    yield prepare
    if ahead := prefetch.current():
        ahead.release()
    join_threads()


@pytest.mark.parametrize(
    "case",
    [
        {"attempt": 1},
        {"left": b""},
        {"observe": True},
        {"memory_every": "off"},
        {"fresh": True},
        {"resume": "never"},
        {"rollback_step": 3},
    ],
    ids=str,
)
def test_a_rank_that_cannot_restore_from_memory_prefetches_nothing(start, case):
    start(**case)
    assert prefetch.current() is None


@pytest.mark.parametrize("reason", ["step", "end", "budget"])
def test_a_prefetch_that_no_restore_uses_is_released(start, reason):
    rank = start()
    rank.sweep(moved_on=False)
    assert prefetch.current() is not None
    rank.over = reason == "end"
    rank.heartbeat.completed = lambda: int(reason == "step")
    rank.heartbeat.memory_wanted = lambda use: reason == "budget" and use is RankMemory.STAGING
    rank.sweep(moved_on=False)
    assert prefetch.current() is None
    join_threads()


def test_an_error_in_the_prefetch_is_a_warning(start, monkeypatch, capsys):
    monkeypatch.setattr(prefetch, "list_snapshot_files", lambda _: os.close("not a descriptor"))
    start()
    join_threads()
    assert "preparing the restore was disabled after an error (TypeError" in capsys.readouterr().err
