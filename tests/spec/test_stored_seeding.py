"""A stored job tells a chosen `rng` from the default of earlier releases, and a resumed run keeps its seeding."""

import pytest

from zrun.migrations.spec import upgrade_spec
from zrun.spec.effects import limited_entries
from zrun.spec.job import JobSpec, Torchrun, keep_seeding, spec_from_dict, spec_to_dict


@pytest.mark.parametrize(("stored", "chosen"), [("derived", None), ("stream", "stream")])
def test_the_default_that_earlier_releases_stored_is_no_choice(stored, chosen):
    assert spec_from_dict(upgrade_spec({"name": "old", "run": ["train.py"], "rng": stored})).chosen_rng == chosen


@pytest.mark.parametrize("rng", ["derived", "stream"])
def test_a_choice_survives_storing(rng):
    spec = JobSpec("new", ["train.py"], rng=rng, rng_explicit=True)
    assert spec_from_dict(spec_to_dict(spec)) == spec
    assert spec.chosen_rng == rng
    assert limited_entries(spec) == ["rng"]


@pytest.mark.parametrize("was_shell_line", [False, True])
def test_a_resumed_shell_line_keeps_its_seed(was_shell_line):
    stored = spec_to_dict(JobSpec("line", ["train.py"], torchrun=Torchrun(is_shell_line=was_shell_line)))
    resumed = keep_seeding(JobSpec("line", ["train.py"], torchrun=Torchrun(is_shell_line=True)), stored)
    assert resumed.is_shell_line == was_shell_line
