"""A job's milestones may make room only if it is known that the job has not asked for them."""

import pytest

from zrun.core.release import stamp, without_stamp
from zrun.migrations.spec import upgrade_spec
from zrun.spec.effects import limited_entries
from zrun.spec.job import keep_milestones, keep_seeding, spec_from_dict, spec_to_dict
from zrun.spec.load import load_job
from zrun.spec.write import to_yaml


@pytest.fixture
def load(tmp_path):
    def load(text):
        (tmp_path / "t.py").touch()
        (file := tmp_path / "job.yaml").write_text(text if "name:" in text else f"name: a\nrun: t.py\n{text}")
        return load_job(file, caller_env={})

    return load


@pytest.mark.parametrize(
    ("text", "is_default"),
    [
        ("", True),
        ("checkpoint.keep.last: 5", True),
        ("checkpoint.keep.every: 1000", False),
        ("checkpoint.keep.every: 200", False),
        ("checkpoint.keep.every: off", False),
    ],
)
def test_both_stored_forms_tell_whether_the_job_has_asked(load, text, is_default):
    spec = load(text)
    assert spec.checkpoint.keep.has_default_every == is_default
    assert spec_from_dict(spec_to_dict(spec)) == spec
    assert load(to_yaml(spec)).checkpoint == spec.checkpoint


def test_a_run_of_an_earlier_release_keeps_its_milestones_in_any_resume(load):
    spec = load("")
    stored = spec_to_dict(spec)
    assert keep_milestones(spec, stored) == spec

    stored["checkpoint"]["keep"] = {"last": 3, "every_steps": 1000, "last_explicit": False}
    stored = upgrade_spec(without_stamp(stored))
    resumed = keep_milestones(keep_seeding(spec, stored), stored)
    assert resumed == spec_from_dict(stored)
    assert not resumed.checkpoint.keep.has_default_every
    assert spec_to_dict(resumed) == stamp(stored)
    assert limited_entries(resumed) == []
