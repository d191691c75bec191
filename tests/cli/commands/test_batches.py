"""`zrun batches`, from a local run directory and from a remote coordinator."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from zrun.cli.main import main
from zrun.core.run_dir import RunFolder
from zrun.formats.batches.index import BatchIndex, DataFacts
from zrun.formats.batches.records import RecordWriter

FACTS = DataFacts("samples", "numbers:12", 0, 4, drop_last=True, samples=12)
MakeRun = Callable[..., RunFolder]


def run_with(make_run: MakeRun, facts: DataFacts = FACTS, **verdict: object) -> RunFolder:
    run = make_run("toy-0000aa", state="FAILED", **verdict)
    run.data_order_file.write_text(json.dumps(facts.to_dict()))
    return run


def test_the_samples_of_a_step_are_listed(make_run: MakeRun, capsys: pytest.CaptureFixture[str]) -> None:
    bad = str(BatchIndex(FACTS).name(2))
    run_with(make_run, step=1, quarantined=[bad])
    assert main(["batches", "toy", "--step", "2"]) == 0
    shown = capsys.readouterr().out
    assert f"{BatchIndex(FACTS).name(3)}: step 2, epoch 0, 4 samples" in shown
    assert "indices of the dataset: 8, 9, 10, 11" in shown
    assert f"skipped from now on: {bad}" in shown
    assert main(["batches", "toy", "--json"]) == 0
    value = json.loads(capsys.readouterr().out)
    assert (value["job"], value["step"], value["samples"]) == ("toy-0000aa", 1, [0, 1, 2, 3])
    assert value["data"]["skip"] == [bad]
    assert main(["batches", "toy", "--id", bad]) == 0
    assert f"{bad}: skipped" in capsys.readouterr().out


def test_recorded_batches_are_shown_for_every_attempt(make_run: MakeRun, capsys: pytest.CaptureFixture[str]) -> None:
    run, one, other = make_run("toy-0000aa", state="FAILED"), "b-00000000000a", "b-00000000000b"
    for attempt, order in enumerate([(one, other), (other, one), (other, one)], 1):
        run.batch_records(attempt).mkdir(parents=True)
        writer = RecordWriter(run.batch_records(attempt), 0)
        for step, name in enumerate(order, 1):
            writer.write(name, samples="[1,2]" if name == one else "[3,4]", step=step)
        writer.close()
    assert main(["batches", "toy", "--step", "1"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "step 1, attempt 3, 2 samples, as indices of the dataset",
        f"  rank 0, {other}: 3, 4",
        "step 1, attempt 1, had other samples",
        f"  rank 0, {one}: 1, 2",
    ]
    assert main(["batches", "toy", "--id", one]) == 0
    assert "used in step 1 of attempt 1, step 2 of attempt 2, step 2 of attempt 3" in capsys.readouterr().out


def test_misuse_is_refused(make_run: MakeRun, capsys: pytest.CaptureFixture[str]) -> None:
    run = run_with(make_run)
    for arguments in (
        ["--step", "1", "--id", "x"],
        ["--step", "0"],
        ["--id", "x"],
        ["--replay", "e0-s000001-00000000"],
    ):
        assert main(["batches", "toy", *arguments]) == 2, arguments
    run.data_order_file.unlink()
    assert main(["batches", "toy"]) == 102
    assert "no data order is recorded" in capsys.readouterr().err


def test_the_command_needs_no_torch(make_run: MakeRun, tmp_path: Path) -> None:
    run_with(make_run)
    (tmp_path / "torch.py").write_text("raise ImportError('left out by the test')\n")
    code = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); from zrun.cli.main import main; sys.exit(main(['batches', 'toy']))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert "indices of the dataset" in done.stdout
