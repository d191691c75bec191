"""Saved state has references to the declared secrets, and a resume gives the script their current values."""

import json

from tests.support.state.secrets import declare

from zrun.state.tensors.values import decode, encode

__all__ = ["declare"]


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
