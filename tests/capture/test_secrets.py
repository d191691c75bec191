"""A captured loop stores references to the declared secrets."""

import re
from types import SimpleNamespace

import pytest
from tests.capture.attempts import KILLED, SAVED
from tests.support.capture.scripts import script
from tests.support.state.secrets import declare

from zrun.capture.saving import surroundings
from zrun.capture.variables.graph import Graph
from zrun.core import env
from zrun.core.strings.credentials import name_for
from zrun.restart.models.byte_view import view_of
from zrun.state.tensors.values import decode, encode
from zrun.worker.startup.import_record import without_secrets

__all__ = ["declare"]


def test_a_variable_of_a_captured_loop(declare):
    declare('first "value"')
    state = Graph([{"path": "args", "members": {"word": 'first "value"', "n": 1}}]).state_dict({})
    assert b"first" not in bytes(view_of(next(iter(state.values()))))
    declare("second-value")
    assert Graph.from_state_dict(state)[0].nodes[0]["members"] == {"word": "second-value", "n": 1}


@pytest.mark.parametrize(
    ("name", "form"),
    [("HF_TOKEN", "{}"), ("WANDB_API_KEY", "{}"), ("GH_PAT", "ghp_{}"), ("DATABASE_URL", "postgresql://me:{}@db/runs")],
)
def test_a_credential_that_the_script_has_read_from_its_environment(declare, name, form):
    first, second = form.format("first" * 7), form.format("second" * 7)
    declare(first, name, is_redacted=False)
    state = Graph([{"path": "args", "members": {"login": first}}]).state_dict({})
    stored = encode({"header": f"Bearer {first}"}, "extra")
    assert b"first" not in bytes(view_of(next(iter(state.values()))))
    assert "first" not in str(stored)
    declare(second, name, is_redacted=False)
    assert Graph.from_state_dict(state)[0].nodes[0]["members"] == {"login": second}
    assert decode(stored, {}.get) == {"header": f"Bearer {second}"}


@pytest.mark.parametrize("password", ["short", "a-longer-password"])
def test_a_credential_of_the_command_returns_without_the_variable_that_it_came_from(declare, monkeypatch, password):
    url = f"postgresql://me:{password}@db/runs"
    monkeypatch.setenv("DATABASE_URL", url)
    declare(password, name_for("url_password", password), is_redacted=password != "short")
    stored = encode(url, "extra")
    assert password not in stored
    monkeypatch.delenv("DATABASE_URL")  # `zrun resume` in another shell
    assert decode(stored, {}.get) == url


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("EOS_TOKEN", "<|endoftext|>"),
        ("INPUT_KEY", "conversations"),
        ("DB_PASSWORD", "postgres"),
        ("OPENAI_API_KEY", "/run/secrets/openai"),
        ("DATA_URL", "https://example.com:8080/data"),
    ],
)
def test_an_ordinary_variable_stays_in_the_state(declare, name, value):
    declare(value, name, is_redacted=False)
    assert encode(value, "extra") == value


@pytest.mark.long
def test_a_resume_without_the_variable_leaves_the_script_its_own_value(make_loop):
    set_up = "token = os.environ.get('HF_TOKEN'); hub = {'token': token}"
    job = make_loop(script(set_up=set_up, after="assert token == hub['token'] == os.environ.get('HF_TOKEN')"))
    job.attempt(KILLED, HF_TOKEN="made-up-" * 3)
    last = job.attempt()
    assert (last.code, last.resumed_at, last.risks) == (0, SAVED, []), last.story()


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
    env.set_or_unset({name_for("hub_token", "first-credential"): None})
    declare("second-credential", name_for("hub_token", "second-credential"))
    assert Graph.from_state_dict(state)[0].nodes[0]["members"] == {"login": "me:second-credential"}


def test_a_replaced_password_never_gives_way_to_that_of_another_url(declare):
    names = {value: name_for("url_password", value) for value in ("old-of-db", "new-of-db", "of-the-cache")}
    for value in ("old-of-db", "of-the-cache"):
        declare(value, names[value], is_redacted=False)
    stored = encode(["mysql://me:old-of-db@db", "redis://:of-the-cache@cache"], "urls")

    env.set_or_unset(dict.fromkeys(names.values()))
    for value in ("new-of-db", "of-the-cache"):
        declare(value, names[value], is_redacted=False)
    expected = [f"mysql://me:(secret:{names['old-of-db']})@db", "redis://:of-the-cache@cache"]
    assert decode(stored, {}.__getitem__) == expected


def settings(password):
    """Only some of the values are the password, although all are or have the first one's word."""
    named = {"password": password, "url": f"postgresql://admin:{password}@host/admin", "line": f"--password={password}"}
    return named | {"user": "admin", "label": "admin", "path": "/home/admin/data", "other_password": "admin2"}


def through_graph(values):
    nodes = [{"members": values}, {"keys": [*values, 1], "items": [*values.values(), "admin"]}]
    state = Graph(nodes).state_dict({})

    def load():
        attributes, mapping = Graph.from_state_dict(state)[0].nodes
        assert mapping["items"] == [*attributes["members"].values(), "admin"]
        return attributes["members"]

    return bytes(view_of(next(iter(state.values())))).decode(), load


def through_encoding(values):
    stored = encode(values, "config")
    return str(stored), lambda: decode(stored, {}.__getitem__)


@pytest.mark.parametrize("save", [through_graph, through_encoding])
@pytest.mark.parametrize("new_password", ["admin", "changed"])
def test_a_short_password_is_replaced_only_where_it_is_one(declare, save, new_password):
    name = name_for("db-password", "admin")
    declare("admin", name, is_redacted=False)
    stored, load = save(settings("admin"))
    assert all(value in stored for value in settings(f"(secret:{name})").values())
    assert not re.search(r"password.: ?.admin\b|:admin@|=admin", stored)

    env.set_or_unset({name: None})
    declare(new_password, name_for("db-password", new_password), is_redacted=False)
    assert load() == settings(new_password)
