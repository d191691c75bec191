"""`--resume=NAME` in front of a command, which trains by itself or through launches."""

import pytest
from tests.launch.sweeps import Project

from zrun.core.errors import UsageError


@pytest.fixture(params=[False, True], ids=["command", "launch"])
def project(request, tmp_path):
    return Project(tmp_path, as_launches=request.param)


def give(project, rate, state="STOPPED", **options):
    project.begin(**options)
    outcome = project.train(rate, ["--lr", rate], state=state)
    project.end(1)
    return outcome


def test_the_newest_run_of_the_same_command_is_taken(project):
    give(project, 1)
    own = give(project, 1)
    other = give(project, 2)
    assert give(project, 1, resume="train").job == own.job
    with pytest.raises(UsageError, match=f"several runs: {own.job}, {other.job}"):
        give(project, 3, resume="train")


def test_the_only_run_is_taken_despite_other_arguments(project):
    only = give(project, 1)
    assert give(project, 2, resume="train").job == only.job


@pytest.mark.parametrize("name", ["sweep", "sweep-train"], ids=["of the command", "of the launch"])
def test_a_named_command_goes_back_to_a_step(tmp_path, name):
    project = Project(tmp_path)
    done = give(project, 1, state="SUCCEEDED", name="sweep")
    assert give(project, 1, name="sweep", resume=name, step="1").job == done.job


def test_each_member_of_a_sweep_keeps_its_own_run(tmp_path):
    project = Project(tmp_path)
    project.begin()
    for member, state in enumerate(["SUCCEEDED", "FAILED", "STOPPED"]):
        project.train(member, [member], state=state)
    project.end(1)

    project.begin(resume="train", step="1")
    with pytest.raises(UsageError, match="several runs"):
        project.train(0, [0])

    project.begin(resume="train")
    outcomes = [project.train(member, [member]) for member in range(4)]
    assert [(one.how, one.owner) for one in outcomes] == [("passed", 0), ("resumed", 1), ("resumed", 2), ("new", 3)]


@pytest.mark.parametrize("typed", ["trian", "train-000000"])
@pytest.mark.parametrize("rate", [1, 2], ids=["same arguments", "other arguments"])
def test_a_mistyped_name_or_id_starts_no_run(project, typed, rate):
    only = give(project, 1)
    with pytest.raises(UsageError, match=f"{typed} is not a run of train"):
        give(project, rate, resume=typed)
    assert [folder.name for folder in project.runs.glob("train-*")] == [only.job]


def test_the_name_of_a_command_without_runs_starts_none(tmp_path):
    with pytest.raises(UsageError, match="has no run"):
        give(Project(tmp_path), 1, name="sweep", resume="sweep")
