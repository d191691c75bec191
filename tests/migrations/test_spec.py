"""A spec of an earlier release is converted, wherever it is stored."""

import json

import pytest

from zrun.client import slurm_record
from zrun.coordinator.embedded import read_spec
from zrun.core.errors import SpecError, UsageError
from zrun.core.release import RELEASE
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import Command, Submitted
from zrun.migrations.events import upgrade_event
from zrun.migrations.job_yaml import read_job_text
from zrun.migrations.spec import read_stored_spec, upgrade_posted_spec, upgrade_spec
from zrun.spec.job import JobSpec, Torchrun, spec_from_dict, spec_to_dict
from zrun.spec.load import load_job

OLD = {"name": "old", "run": ["t.py"], "seed": 0, "checkpoint": {"keep": {"every_steps": 1000}}}


def has_old_choices(fields):
    spec = spec_from_dict(fields)
    return spec.seed_explicit and spec.checkpoint.keep.every_explicit


def test_a_spec_names_its_release_and_is_not_converted():
    spec = JobSpec("new", ["t.py"], torchrun=Torchrun())
    stored = spec_to_dict(spec)
    assert stored["release"] == RELEASE
    assert stored.keys() > set(JobSpec.__struct_fields__)
    assert spec_from_dict(upgrade_spec(stored)) == spec
    assert not has_old_choices(upgrade_spec(OLD | {"release": "0.11.0"}))


@pytest.mark.parametrize("stamp", [{}, {"release": "0.11.0"}])
def test_the_launcher_warm_is_read_as_auto(tmp_path, stamp):
    stored = OLD | stamp | {"launcher": "warm"}
    run = RunFolder(tmp_path)
    run.spec_json.write_text(json.dumps(stored))
    run.job_yaml.write_text("name: old\nrun: t.py\nlauncher: warm\n")
    (tmp_path / "t.py").touch()

    journaled = upgrade_event(Submitted("old-000000", stored, "/run"), "old-000000").spec
    specs = [*map(spec_from_dict, (read_stored_spec(run), journaled)), load_job(run.job_yaml)]
    assert [(spec.launcher, spec.wants_standbys) for spec in specs] == [("auto", True)] * 3


def test_every_stored_copy_is_converted_and_no_file_changes(tmp_path):
    run = RunFolder(tmp_path)
    run.spec_json.write_text(json.dumps(OLD))
    slurm_record.locate(run).write_text(json.dumps({"job": "1", "submission": {"spec": OLD, "resumed_spec": OLD}}))
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}

    submission = slurm_record.read_submission(run)
    copies = (
        read_stored_spec(run),
        read_spec(run)[1],
        read_spec(run, OLD)[1],
        submission["spec"],
        submission["resumed_spec"],
    )
    assert all(map(has_old_choices, copies))
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_the_specs_in_a_journal_are_converted():
    assert has_old_choices(upgrade_event(Submitted("old-000000", OLD, "/run"), "old-000000").spec)
    resume = upgrade_event(Command("resume", "launch", options={"spec": OLD, "step": 5}), "old-000000")
    assert has_old_choices(resume.options["spec"])
    assert resume.options["step"] == 5


def test_a_submission_that_was_never_resumed_stays_so(tmp_path):
    run = RunFolder(tmp_path)
    slurm_record.locate(run).write_text(json.dumps({"job": "1", "submission": {"spec": OLD, "resumed_spec": {}}}))
    assert slurm_record.read_submission(run)["resumed_spec"] == {}


def test_only_a_stored_spec_gets_the_defaults_of_its_time():
    assert upgrade_spec(OLD)["data"] == {"max_quarantined": 10}
    assert "data" not in upgrade_posted_spec(OLD)
    assert has_old_choices(upgrade_posted_spec(OLD))


@pytest.mark.parametrize(
    "stored", [[1], OLD | {"data": 1}, OLD | {"checkpoint": {"keep": 1}}, OLD | {"disable_hooks": 1}]
)
def test_a_damaged_spec_is_reported(tmp_path, stored):
    run = RunFolder(tmp_path)
    run.spec_json.write_text(json.dumps(stored))
    with pytest.raises(UsageError, match="not a valid job spec"):
        read_spec(run)


def test_a_retired_hook_in_a_job_file_of_the_user_is_an_error(tmp_path):
    (file := tmp_path / "job.yaml").write_text("name: a\nrun: t.py\ndisable_hooks:\n  - fault-copy\n")
    with pytest.raises(SpecError) as raised:
        load_job(file, text=read_job_text(file), caller_env={})
    assert "is not the name of a hook" in raised.value.problems[0]
