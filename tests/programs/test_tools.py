"""Tools by their own commands, with `zrun` in front, through a kill and a preemption. tools.py declares them.

The truth is the same command without zrun, and the weights that each rank has after each step.
"""

import pytest
from tests.null_gpu import build
from tests.programs.tools import NEED_OLDER_PYTHON, TOOLS
from tests.programs.trial import BIN, Trial, prepare
from tests.stories.promises import check_promises

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]

CLASSES = {"kill": "crash", "hang": "hang"}


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.older_python) if name in NEED_OLDER_PYTHON else name for name in TOOLS],
)
def test_a_tool_resumes_as_promised(tmp_path, program_packages, offline, name):
    tool = TOOLS[name]
    packages = [program_packages(tool.packages)]
    if tool.needs_torchvision:  # which does not load in a CPU build
        packages.append(build.packages(build.NEWEST))
    env = prepare(tmp_path, tool, packages, offline)

    reference = None
    if tool.is_repeatable:
        with Trial(tmp_path / "reference", tool, env, (), offline) as reference:
            assert reference.run() == 0
            assert len({tuple(one) for one in reference.weights[1, 0].values()}) == tool.steps

    with Trial(tmp_path / "job", tool, env, tool.faults, offline) as trial:
        assert trial.run(BIN / "zrun", *tool.options) == 105
        assert trial.run(BIN / "zrun", *tool.options) == 0
        assert trial.job.processes() == []
        check_faults(tool, trial)
        check_resumes(tool, trial)
        check_promises(trial, trial.resumed_at)
        if reference is not None:
            check_weights(tool, trial, reference)


def check_faults(tool, trial):
    assert [(fault.kind, fault.step) for fault in trial.faults] == [(one.kind, one.step) for one in tool.faults]
    assert len(list(trial.job.folder.glob("runs/*/verdict.json"))) == 1, "the same command began another run"
    incidents = [one for one in trial.job.verdict["incidents"] if one["rank"] is not None and not one["suspicion"]]
    assert [one["class"] for one in incidents] == [CLASSES[one.kind] for one in tool.faults if one.kind in CLASSES]
    if tool.names_the_rank:
        assert {one["rank"] for one in incidents} == {tool.ranks - 1}


def check_resumes(tool, trial):
    """No fault costs more than under the tool's own resume, and all ranks train to the end."""
    trained = sorted({attempt for attempt, _ in trial.weights})
    assert len(trained) == len(tool.faults) + 1
    for planned, fault, attempt in zip(tool.faults, trial.faults, trained[1:], strict=True):
        resumed = trial.resumed_at(attempt)
        assert resumed >= planned.own_save, fault
        if tool.source == "zrun" and fault.kind == "preempt":
            assert resumed >= fault.step, "zrun did not save at the preemption"
    last = tool.steps + (trial.resumed_at(trained[-1]) if tool.counts_anew else 0)
    assert [max(trial.weights[trained[-1], rank]) for rank in range(tool.ranks)] == [last] * tool.ranks


def check_weights(tool, trial, reference):
    for (attempt, rank), weights in trial.weights.items():
        if attempt == 1 or tool.exact_outputs:
            assert weights.items() <= reference.weights[1, rank].items(), f"attempt {attempt}, rank {rank}"
    for pattern in tool.exact_outputs:
        (ours,) = trial.job.folder.glob(pattern)
        (theirs,) = reference.job.folder.glob(pattern)
        assert ours.read_bytes() == theirs.read_bytes(), pattern
    if tool.exact_outputs:
        assert trial.job.verdict["resume_risks"] == []
