"""Declares a job's secrets."""

import pytest

from zrun.core import env
from zrun.core.ipc.rank_secrets import declared_secrets
from zrun.core.ipc.settings import RankSettings


@pytest.fixture
def declare(monkeypatch):
    def declare(value):
        monkeypatch.setenv(env.SETTINGS, RankSettings(secrets=["WORD"]).to_json())
        monkeypatch.setenv("WORD", value)
        declared_secrets.cache_clear()

    yield declare
    declared_secrets.cache_clear()
