"""A captured loop stores references to the declared secrets."""

from types import SimpleNamespace

from tests.support.state.secrets import declare

from zrun.capture.saving import surroundings
from zrun.capture.variables.graph import Graph
from zrun.core import env
from zrun.core.strings.credentials import name_for
from zrun.restart.models.byte_view import view_of
from zrun.worker.startup.import_record import without_secrets

__all__ = ["declare"]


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


def test_a_replaced_credential_takes_the_place_of_the_saved_one(declare):
    declare("first-credential", name_for("hub_token", "first-credential"))
    state = Graph([{"path": "args", "members": {"login": "me:first-credential"}}]).state_dict({})
    assert b"first" not in bytes(view_of(next(iter(state.values()))))
    declare("second-credential", name_for("hub_token", "second-credential"))
    env.set_or_unset({name_for("hub_token", "first-credential"): None})
    assert Graph.from_state_dict(state)[0].nodes[0]["members"] == {"login": "me:second-credential"}
