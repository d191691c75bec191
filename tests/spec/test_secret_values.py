"""A loaded job holds references to its declared secrets, and never their values."""

import json
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zrun.core.errors import SpecError
from zrun.core.strings.secret_references import (
    replace_secrets_with_references,
    resolve_secret_references,
    reveal_variables,
    reveal_words,
)
from zrun.render import slurm
from zrun.render.target import RenderRequest
from zrun.spec.job import spec_to_dict
from zrun.spec.load import load_job
from zrun.spec.write import to_yaml

VALUE = "s3cr3t/+v4lue"


def load(folder, value, text="", **options):
    (folder / "job.yaml").write_text(f"name: toy\nsecrets: [KEY]\nrun: train.py --url $URL\n{text}")
    return load_job(folder / "job.yaml", caller_env={"KEY": value, "URL": f"https://u:{value}@hub"}, **options)


def load_with_value_everywhere(folder, value):
    overrides = [f"setup=login {value}", f"restart.args=--key {value}"]
    return load(folder, value, args=[value, f"--key={value}"], env=["URL", f"COPY={value}"], overrides=overrides)


def test_the_spec_is_the_same_for_any_value_and_resolves_to_what_was_typed(tmp_path):
    spec = load_with_value_everywhere(tmp_path, VALUE)
    assert VALUE not in json.dumps(spec_to_dict(spec)) + to_yaml(spec)
    assert spec == load_with_value_everywhere(tmp_path, "another-value")
    url = f"https://u:{VALUE}@hub"
    assert reveal_words(spec.run, {"KEY": VALUE}) == ["train.py", "--url", url, VALUE, f"--key={VALUE}"]
    assert reveal_variables(spec.env | {"KEY": VALUE}) == {"URL": url, "COPY": VALUE, "KEY": VALUE}
    (tmp_path / "stored.yaml").write_text(to_yaml(spec))
    assert load_job(tmp_path / "stored.yaml", caller_env={"KEY": VALUE}) == spec


@pytest.mark.parametrize(
    ("options", "field"),
    [({"args": [quote(VALUE, safe="")]}, "run"), ({"overrides": [f"checkpoint.dir=/{VALUE}"]}, "checkpoint")],
)
def test_a_value_that_must_be_stored_is_reported(tmp_path, options, field):
    notices = []
    load(tmp_path, VALUE, notify=notices.append, **options)
    assert [notice.partition(";")[0] for notice in notices] == [
        f"warning: the value of the secret KEY will be stored with the run, in {field}"
    ]


def test_a_batch_script_has_references_that_load_as_the_same_job(tmp_path, monkeypatch):
    monkeypatch.setenv("KEY", VALUE)
    options = {"overrides": [f"env.COPY={VALUE}"], "args": [VALUE]}
    spec = load(tmp_path, VALUE, **options)
    request = RenderRequest(spec, tmp_path / "job.yaml", "zrun", ("--set", *options["overrides"]), (VALUE,))
    assert VALUE not in slurm.render(request).text
    assert load(tmp_path, VALUE, **{name: request.without_secrets(words) for name, words in options.items()}) == spec


def test_a_script_that_is_named_like_the_value_is_still_found(tmp_path):
    assert load(tmp_path, "train").run[0] == "train.py"


@pytest.mark.parametrize("length", [20, 100, 300])
def test_an_error_shows_no_part_of_a_value(tmp_path, length):
    value = "".join(f"Q{number:03d}" for number in range(length // 4))
    with pytest.raises(SpecError) as raised:
        load(tmp_path, value, overrides=[f"nodes={value}"])
    assert "[secret]" in raised.value.problems[0]
    assert "Q0" not in "".join(raised.value.problems)


@given(st.lists(st.text("ab()", min_size=4, max_size=6), min_size=2, max_size=2), st.data())
def test_hiding_is_undone_exactly_and_can_be_repeated(values, data):
    secrets = dict(zip(("abab", "B"), values, strict=True))
    text = "".join(data.draw(st.lists(st.sampled_from([*values, "a", "=", " "]))))
    hidden = replace_secrets_with_references(text, secrets)
    assert resolve_secret_references(hidden, secrets) == text
    assert resolve_secret_references(replace_secrets_with_references(hidden, secrets), secrets) == text
