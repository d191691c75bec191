"""The reports of a plain loop's own saves."""

from pathlib import Path

import pytest
from tests.worker.hooked import install
from tests.worker.saved_work.test_verification import start

from zrun.core.ipc.events import RankEventKind
from zrun.worker.rank import sigterm
from zrun.worker.saved_work import announcements

__all__ = ["install", "start"]


def announced(attempt):
    return attempt.of(RankEventKind.SCRIPT_SAVED, "step")


@pytest.mark.parametrize("handler", [False, True])
def test_a_plain_loops_save_is_reported_once_training_has_continued(start, monkeypatch, handler):
    monkeypatch.setattr(sigterm, "scripts_handler", lambda _: handler)
    attempt = start(1).train(3).save()
    assert announced(attempt) == []
    assert announced(attempt.train(2)) == [3]
    assert attempt.of(RankEventKind.SCRIPT_SAVED, "path") == [str(Path.cwd() / "last.pt")]
    assert (attempt.of(RankEventKind.SCRIPT_SAVED, "seconds") == [0]) == handler


@pytest.mark.parametrize("whole", [True, False])
def test_a_last_save_is_reported_at_the_exit_if_it_is_whole(start, monkeypatch, whole):
    at_exit = []
    monkeypatch.setattr(announcements.atexit, "register", at_exit.append)
    attempt = start(1)
    monkeypatch.setattr(announcements.atexit, "register", bool)
    attempt.train(3).save()
    if not whole:
        with Path("last.pt").open("r+b") as file:
            file.truncate(100)
    at_exit[-1]()
    assert announced(attempt) == [3] * whole
