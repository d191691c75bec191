"""A restarted attempt that chooses a framework's checkpoint."""

from types import SimpleNamespace

import pytest

from zrun.restart.resume import framework_checkpoints, source
from zrun.restart.resume.catalog import Format
from zrun.restart.resume.chooser import Candidate
from zrun.restart.verify import results

FILES = Format("Toy", lambda path: Candidate(path, 0), lambda path: "truncated" if path.name == "bad" else None)


@pytest.fixture
def restart(attempt, monkeypatch):
    def start(number, **options):
        rank = attempt(number, **options).rank
        rank.heartbeat = SimpleNamespace(has_flag=lambda _: False)
        monkeypatch.setattr(framework_checkpoints, "current_rank", lambda: rank)
        monkeypatch.setattr(source, "current_rank", lambda: rank)
        monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)

    start(1)
    return start
