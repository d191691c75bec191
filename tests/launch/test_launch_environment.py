"""`zrun resume` gives a launch what its command had prepared, or refuses."""

import os
from unittest import mock

import pytest
from tests.launch.sweeps import Project

from zrun.core.run_dir import RunFolder
from zrun.launch import command_record, launch_environment, launch_record
from zrun.launch.launch_environment import NotRepeatableError


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    project.begin(variables={"TYPED": "1"})
    return project


def resume(project, outcome, **shell):
    """Return the environment that the job gets, and the variables of which zrun warns."""
    folder = RunFolder(project.runs / outcome.job)
    with mock.patch.dict(os.environ, shell, clear=True):
        launch_environment.restore(folder, outcome.spec)
        return dict(os.environ), command_record.changed_variables(folder, outcome.spec)


def test_the_variables_of_the_command_and_its_launcher_return(project):
    added = {"ACCELERATE_MIXED_PRECISION": "bf16", "CUDA_VISIBLE_DEVICES": "7"}
    outcome = project.train(0, variables=added | {"SHLVL": "2", "MASTER_PORT": "1"}, state="STOPPED")
    assert resume(project, outcome, TYPED="1", CUDA_VISIBLE_DEVICES="0") == (added | {"TYPED": "1"}, [])
    assert resume(project, outcome) == (added, ["TYPED"])


def test_a_credential_is_not_stored_and_must_come_from_the_shell(project):
    outcome = project.train(0, variables={"HF_TOKEN": "private value"}, state="STOPPED")
    assert not any(b"private value" in path.read_bytes() for path in project.runs.rglob("*") if path.is_file())
    with pytest.raises(NotRepeatableError, match="had set HF_TOKEN"):
        resume(project, outcome)
    assert resume(project, outcome, HF_TOKEN="new")[0] == {"HF_TOKEN": "new"}


@pytest.mark.parametrize("in_variable", [False, True])
@pytest.mark.parametrize("change", ["deleted", "rewritten"])
def test_a_file_that_the_command_had_written_must_be_unchanged(project, in_variable, change):
    (config := project.workdir / "config.json").write_text("1")
    named = {"variables": {"CONFIG": str(config)}} if in_variable else {"arguments": [f"--config={config}"]}
    outcome = project.train(0, **named, state="STOPPED")
    resume(project, outcome)
    config.unlink() if change == "deleted" else config.write_text("2")
    with pytest.raises(NotRepeatableError, match=r"config\.json, which is gone or has changed"):
        resume(project, outcome)


def test_a_launch_of_an_earlier_release_is_refused(project):
    outcome = project.train(0, state="STOPPED")
    path = launch_record.locate(RunFolder(project.runs / outcome.job), "first")
    path.rename(path.with_name("launch-37fa1941629bb1ce-first.json"))
    with pytest.raises(NotRepeatableError, match="no record"):
        resume(project, outcome)
