import gc
from types import SimpleNamespace

import pytest
from tests.support.state.engine import risks

from zrun.state.marks import track
from zrun.watch.rank.context import current_rank

__all__ = ["risks"]


@pytest.fixture(autouse=True)
def said(risks, monkeypatch):
    """What zrun says. Marks count as free, so that no test depends on the time."""
    monkeypatch.setattr(track, "_TIME_SHARE", float("inf"))
    messages = SimpleNamespace(risks=risks, warnings=[], log=[], console=[])
    messages.seeks = lambda: sum("a seek has skipped" in line for line in messages.log)
    monkeypatch.setattr(current_rank(), "warn", messages.warnings.append)
    monkeypatch.setattr(current_rank(), "say_in_log", messages.log.append)
    monkeypatch.setattr(current_rank(), "say", messages.console.append)
    yield messages
    gc.collect()
    assert [text for text in messages.warnings if "persistent workers" not in text] == []
