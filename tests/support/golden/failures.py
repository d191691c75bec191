"""The failed runs of past releases."""

import json

import pytest
from tests.golden import failures, runs

from zrun.core import env
from zrun.formats.script_saves.ledger import Ledger


@pytest.fixture
def run(archive, tmp_path, monkeypatch):
    """The unpacked run, with the directory and the variables of a rank that follows an incident."""
    runs.unpack(archive, tmp_path)
    folder = failures.run_of(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(env.RUN_DIR, str(folder.root))
    monkeypatch.setenv(env.RESTART_CAUSE, "incident 1: crash")
    return folder


@pytest.fixture
def ledger(run):
    """The ledger of the attempt after the last."""
    return Ledger(run.node("golden-node"), json.loads(run.verdict_file.read_text())["attempt"] + 1, 0)


def first(ledger, event):
    return next(entry for entry in ledger.read_earlier_attempts() if entry["event"] == event)
