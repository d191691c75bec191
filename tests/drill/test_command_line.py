"""`zrun drill` takes what `zrun` takes, or a job file."""

from pathlib import Path

import pytest

from zrun.cli.commands.job_files import drill
from zrun.cli.main import main
from zrun.core.errors import UsageError
from zrun.drill import protection, runs


@pytest.fixture
def requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[runs.DrillRequest]:
    found = []

    def run_drill(asked: runs.DrillRequest, _faults: object) -> None:
        found.append(asked)
        raise UsageError("enough")

    monkeypatch.setattr(drill, "_run_drill", run_drill)
    monkeypatch.setattr(protection, "in_keeper", lambda work: work())
    monkeypatch.setattr(protection, "find_obstacle", lambda: None)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    (tmp_path / "train.sh").write_text("torchrun --nproc-per-node 2 train.py\n")
    for name in ("job.yaml", "job"):
        (tmp_path / name).write_text("name: toy\nrun: train.py\n")
    return found


@pytest.mark.parametrize(
    ("line", "steps", "passed_on"),
    [
        (
            "--nproc-per-node 2 --steps 9 train.py --steps 5 --json",
            9,
            "--nproc-per-node=2 -- train.py --steps 5 --json",
        ),
        ("--fault kill:rank=1 --fresh bash train.sh", 0, "-- bash train.sh"),
        ("--set seed=3 -m train", 0, "--module --set=seed=3 -- train"),
        ("job.yaml --steps 9 -- --steps 5", 9, "-- --steps 5"),
        ("--steps=9 job", 9, "--"),
    ],
)
def test_each_option_reaches_the_one_that_it_is_for(requests, line: str, steps: int, passed_on: str) -> None:
    main(["drill", *line.split()])
    (asked,) = requests
    assert (asked.steps, " ".join([*asked.options, "--", *asked.arguments])) == (steps, passed_on)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--resume train.py", "does not take --resume"),
        ("--nnodes 2 --nproc-per-node 1 train.py", "one machine"),
        ("--nproc-per-node 2 --fault kill:rank=2 train.py", "no rank 2"),
        ("--stepz 3 train.py", "--steps"),
    ],
)
def test_what_cannot_be_drilled_is_refused_at_once(requests, capsys, line: str, message: str) -> None:
    assert (main(["drill", *line.split()]), requests) == (2, [])
    assert message in capsys.readouterr().err


def test_where_files_cannot_be_put_back_only_a_job_file_is_drilled(requests, capsys, monkeypatch) -> None:
    monkeypatch.setattr(protection, "find_obstacle", lambda: "the kernel is old")
    assert (main(["drill", "train.py"]), requests) == (2, [])
    main(["drill", "job.yaml"])
    assert not requests[0].protects_files
    assert capsys.readouterr().err.count("that the script changes, because the kernel is old") == 2
