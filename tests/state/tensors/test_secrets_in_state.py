"""Saved state has references to the declared secrets, and a resume gives the script their current values."""

import json

import pytest

from zrun.core import env
from zrun.core.ipc.rank_secrets import declared_secrets
from zrun.core.ipc.settings import RankSettings
from zrun.state.tensors.values import decode, encode


@pytest.fixture
def declare(monkeypatch):
    def declare(value):
        monkeypatch.setenv(env.SETTINGS, RankSettings(secrets=["WORD"]).to_json())
        monkeypatch.setenv("WORD", value)
        declared_secrets.cache_clear()

    yield declare
    declared_secrets.cache_clear()


def test_a_value_in_the_scripts_state(declare):
    declare("first-value")
    stored = json.dumps(encode({"config": ("https://first-value@hub", 3)}, "extra"))
    assert "first-value" not in stored
    declare("second-value")
    assert decode(json.loads(stored), {}.get) == {"config": ("https://second-value@hub", 3)}


def test_a_short_value_never_changes_the_state(declare):
    declare("1234")
    stored = encode("sample-1234", "extra")
    declare("5678")
    assert decode(stored, {}.get) == "sample-1234"
