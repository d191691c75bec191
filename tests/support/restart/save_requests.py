"""Asks a rank for a save."""

import os
import time
from pathlib import Path

import pytest

from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.run_dir import OWN_SAVE_REQUEST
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


def mark_as_supervisors(run_dir):
    """Mark the next request as zrun's own. The kernel's time for a new file could be some milliseconds too early."""
    (mark := run_dir / OWN_SAVE_REQUEST).touch()
    os.utime(mark, ns=(time.time_ns(),) * 2)


def ask(kind, step, attempt=1):
    HeartbeatReader(Path(f"run/node-0/heartbeat-{attempt}-0")).write_order(kind, 1, step, 1, time.time() + 2)
