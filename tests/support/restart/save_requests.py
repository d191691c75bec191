"""Asks a rank for a save."""

import time
from pathlib import Path

import pytest

from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.restart.script_saves import hooks
from zrun.watch.rank import context


@pytest.fixture
def begin(start, monkeypatch):
    def begin(number=1, **settings):
        hooks._installed.clear()  # the earlier attempt must not record what the fixture creates
        attempt = start(number, **settings)
        monkeypatch.setattr(context, "_here", [attempt.rank])
        return attempt

    return begin


def ask(kind, step, attempt=1):
    HeartbeatReader(Path(f"run/node-0/heartbeat-{attempt}-0")).write_order(kind, 1, step, 1, time.time() + 2)
