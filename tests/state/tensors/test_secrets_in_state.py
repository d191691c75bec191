"""Saved state has references to the declared secrets, and a resume gives the script their current values."""

import json
from types import SimpleNamespace

import pytest

from zrun.capture.saving import surroundings
from zrun.capture.variables.graph import Graph
from zrun.core import env
from zrun.core.ipc.rank_secrets import declared_secrets
from zrun.core.ipc.settings import RankSettings
from zrun.restart.models.byte_view import view_of
from zrun.state.tensors.values import decode, encode
from zrun.worker.startup.import_record import without_secrets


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


def test_a_variable_of_a_captured_loop(declare):
    declare('first "value"')
    state = Graph([{"path": "args", "members": {"word": 'first "value"', "n": 1}}]).state_dict({})
    assert b"first" not in bytes(view_of(next(iter(state.values()))))
    declare("second-value")
    assert Graph.from_state_dict(state)[0].nodes[0]["members"] == {"word": "second-value", "n": 1}


def test_a_copy_in_the_environment_is_neither_recorded_nor_compared(declare, monkeypatch):
    own = SimpleNamespace(texts=lambda: {"train.py": "os.environ['COPY'] = word"})
    described = []
    for value in ("first-value", "second-value"):
        declare(value)
        monkeypatch.setenv("COPY", value)
        described.append(surroundings.describe(own, env.snapshot() | {"COPY": ""}))
        assert without_secrets({"COPY": value, "MODE": "fast"}) == {"MODE": "fast"}
    assert surroundings.first_difference(*described) is None
    of_release_0_4 = described[0] | {"the environment variable COPY": 1234}
    assert surroundings.first_difference(of_release_0_4, described[1]) is None
