"""Declares a job's secrets."""

import pytest

from zrun.core import env
from zrun.core.ipc.rank_secrets import declared_secrets, given_credentials, secrets_in_state
from zrun.core.ipc.settings import RankSettings


@pytest.fixture
def declare(monkeypatch):
    def declare(value, name="WORD", *, is_redacted=True):
        monkeypatch.setenv(env.SETTINGS, RankSettings(secrets=[name] if is_redacted else []).to_json())
        monkeypatch.setenv(name, value)
        declared_secrets.cache_clear()
        given_credentials.cache_clear()
        secrets_in_state.cache_clear()

    yield declare
    declared_secrets.cache_clear()
    given_credentials.cache_clear()
    secrets_in_state.cache_clear()
