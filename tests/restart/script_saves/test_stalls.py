"""A save that the script has written just before it stands still."""

import os

import pytest
from tests.support.agent.node_machine import Play
from tests.support.restart.attempts import announced
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.agent.decisions.events import RankEventRead
from zrun.agent.reporting import newest_script_save
from zrun.core.ipc.events import RankEventKind
from zrun.restart.script_saves.announcements import stalls
from zrun.watch.script_hooks import script_hooks_of
from zrun.wire.report import Doing

__all__ = ["install", "start"]


@pytest.fixture
def stall(monkeypatch):
    """Stalls an attempt, and returns the steps of its SAVE_FOUND events from then on. None is a withdrawal."""
    monkeypatch.setattr(stalls, "_WAIT_S", None)

    def run(attempt):
        steps = []
        note = attempt.rank.note

        def record(kind, **fields):
            if kind is RankEventKind.SAVE_FOUND:
                steps.append(fields.get("step"))
            note(kind, **fields)

        monkeypatch.setattr(attempt.rank, "note", record)
        for callback in script_hooks_of(attempt.rank).stall_callbacks:
            callback()
        return steps

    return run


def test_a_whole_save_is_found_until_the_script_adds_to_it(start, stall):
    attempt = start(1).train(3).save()
    steps = stall(attempt)
    assert (steps, announced(attempt)) == ([3], [])
    attempt.save("state.pt")
    assert steps == [3, None]
    assert announced(attempt.train(2)) == [3]


def test_a_save_that_has_stalled_halfway_is_not(start, stall):
    attempt = start(1).train(3).save()
    os.truncate("last.pt", 100)
    assert stall(attempt) == []


def test_the_agent_reports_it_only_once_the_ranks_are_gone():
    """An earlier report would release a preemption's SIGTERM, perhaps in the middle of the save."""
    play = Play().running()
    state = play.machine.state
    play.say(RankEventRead(0, {"kind": "save-found", "step": 40, "path": "/out/last.pt"}))
    assert newest_script_save(state) is None
    state.doing = Doing.IDLE
    assert newest_script_save(state).step == 40
