"""The agent waits for a rank's stack only as long as the rank can still write one."""

import asyncio
import os
import time

import pytest
from tests.support.agent.node_machine import heartbeat

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor import stacks
from zrun.core.ipc.heartbeat import Flag


def take_stack(tmp_path, monkeypatch, *, is_watcher_running, exits_at, answers_at):
    """Play a rank that has raised. Its times count the agent's pauses. Return its stack, and the number of those."""
    dump = tmp_path / "stacks"
    worker = WorkerRecord(0, pid=os.getpid())
    worker.error_report = {"traceback": "the traceback"}
    ran_at = time.monotonic() + 3600 if is_watcher_running else 1.0
    worker.heartbeat = heartbeat(0, flags=Flag.DUMP_READY, watcher_ran_at=ran_at)
    pauses = []

    async def pause(seconds):
        pauses.append(seconds)
        assert len(pauses) < 100
        if len(pauses) == answers_at:
            dump.write_text("the dump")
        if len(pauses) == exits_at:
            worker.heartbeat = heartbeat(0, flags=Flag.DUMP_READY | Flag.EXIT_HANDLERS_DONE, watcher_ran_at=ran_at)

    async def without_py_spy(_pid):
        return ""

    monkeypatch.setattr(stacks, "LEAVING_S", 3600.0)
    monkeypatch.setattr(stacks, "QUIET_S", 0.0)
    monkeypatch.setattr(stacks, "_py_spy_stack", without_py_spy)
    monkeypatch.setattr(stacks.syscalls, "send", lambda *_: True)
    monkeypatch.setattr(stacks.asyncio, "sleep", pause)
    return asyncio.run(stacks.stack_of(stacks.DumpTarget(worker, dump, [], []))), len(pauses)


@pytest.mark.parametrize(("answers_at", "stack"), [(None, "the traceback"), (3, "the dump")])
def test_the_wait_for_the_watcher_ends_with_the_exit_handlers(tmp_path, monkeypatch, answers_at, stack):
    assert take_stack(tmp_path, monkeypatch, is_watcher_running=True, exits_at=3, answers_at=answers_at) == (stack, 3)


def test_a_rank_that_is_stuck_in_its_teardown_still_gives_its_stack(tmp_path, monkeypatch):
    assert take_stack(tmp_path, monkeypatch, is_watcher_running=False, exits_at=1, answers_at=5) == ("the dump", 5)
