"""Attempts in this process, and the saves that they announce."""

import pytest

from zrun.core import env
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.settings import RankSettings
from zrun.restart.script_saves import hooks
from zrun.watch.rank.context import RankContext


@pytest.fixture
def attempt(tmp_path, monkeypatch, install):
    """Starts an attempt in this process, with the real hooks."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(env.RUN_DIR, str(tmp_path / "run"))

    def start(number, rank=0, **settings):
        monkeypatch.setenv(env.RESTART_ARGS_DECIDED, "")
        here, node = RankContext(rank, 2, number, RankSettings(**settings)), tmp_path / "run" / f"node-{rank}"
        node.mkdir(parents=True, exist_ok=True)
        monkeypatch.setenv(env.ATTEMPT_DIR, str(node / f"attempt-{number}"))
        install(here, "checkpoint-tracking", "torch-files", "torch-save", "safetensors-files", "safetensors-save")
        return hooks._installed[0]

    yield start
    hooks._installed.clear()


def announced(attempt):
    return attempt.of(RankEventKind.SCRIPT_SAVED, "step")
