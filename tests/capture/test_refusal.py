"""The setting that a refusal names must be accepted in a job, and must exempt the refused value."""

import shlex
from types import SimpleNamespace

import pytest

from zrun.capture.refusal import refuse_value
from zrun.spec.field_types.values import ATTRIBUTE_NAMES
from zrun.spec.syntax.parser import parse
from zrun.spec.syntax.problem import Problems, Source
from zrun.state.audit import exemptions

DEEP = "train.blueprint_generator.sanitizer.user_config_validator._compiled.base_validate"


@pytest.mark.parametrize(
    ("path", "holder", "name"),
    [
        ("main.digest", "main.digest", "main.digest"),
        ("main.cfg[digest]", "main.cfg[digest]", "main.cfg[digest]"),
        ("main.digests[3].(0)", "main.digests", "main.digests"),
        ("main().table[(1, 2)].digest", "main().table[(1, 2)].digest", "main*.table[*1*2*].digest"),
        ("(loaders).loader0.pool", "(loaders).loader0.pool", "loader0.pool"),
        (f"{DEEP}.keys[a.b].rules", f"{DEEP}.keys[a.b].rules", "train.blueprint_generator.*.keys[a.b].rules"),
    ],
)
def test_the_named_setting_exempts_the_nearest_holder_with_a_name(monkeypatch, path, holder, name):
    reason = refuse_value(path, "is odd").reason
    (setting,) = shlex.split(reason.partition("--set ")[2])
    text = setting.removeprefix("checkpoint.transient=")
    names = ATTRIBUTE_NAMES.read(parse(Source("--set", text, is_file=False)), "transient", Problems())
    assert names == [name]
    monkeypatch.setattr(exemptions, "current_rank", lambda: SimpleNamespace(settings=SimpleNamespace(transient=names)))
    assert exemptions.Exemptions().covers(holder)
    assert not exemptions.Exemptions().covers("main.model")
    assert len(reason.partition(" is odd")[0]) <= 60


def test_no_exemption_is_suggested_for_a_private_attribute():
    assert refuse_value("main.dataset._indices", "differs").reason == "main.dataset._indices differs"
