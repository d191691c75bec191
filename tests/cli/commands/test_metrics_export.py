"""`zrun metrics` exports what was reported, and `zrun resume --step` refuses what it cannot do."""

import csv
import json
from pathlib import Path

import pytest
from tests.golden.runs import unpack

from zrun.cli.main import main
from zrun.client import registry
from zrun.client.lookup import find
from zrun.core.run_dir import RunFolder
from zrun.formats.checkpoint.directory import newest_complete
from zrun.formats.metrics.records import Record
from zrun.launch.rollback import rollback_options

GOLDEN = Path(__file__).parents[2] / "golden/0.2.0"


@pytest.fixture
def open_run(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    def unpack_run(strategy):
        unpack(GOLDEN / f"run-{strategy}.tar.xz", tmp_path)
        (root,) = tmp_path.glob("runs/*")
        registry.register(root.name, "golden", root)
        return RunFolder(root)

    return unpack_run


def test_text_stays_text_and_numbers_stay_numbers(open_run, capsys):
    folder = open_run("ddp")
    assert main(["metrics"]) != 0
    assert "has recorded no metrics" in capsys.readouterr().err
    texts = ["=1+1", "+1", "-1", "@SUM(A1)", "\t=1", "\r=1", " =1", "007", "＝1"]  # noqa: RUF001
    folder.metrics.mkdir()
    first = [Record(float(n), 1, 0, n, n, {"=name": text}) for n, text in enumerate([*texts, 'a,"b";=c\nd'], 1)]
    folder.node_metrics("a").write_bytes(b"".join(record.to_line() for record in first))
    folder.node_metrics("b").write_bytes(Record(1.5, 1, 1, 1, 1, {"step": -0.1, "loss": "-inf"}).to_line())
    assert main(["metrics"]) == 0
    head, *rows = csv.reader(capsys.readouterr().out.splitlines(keepends=True), quoting=csv.QUOTE_NONNUMERIC)
    assert head == ["time", "attempt", "rank", "step", "'=name", "step_", "loss"]
    assert rows.pop(1)[1:] == [1, 1, 1, "", -0.1, float("-inf")]
    assert [row[4] for row in rows] == [*(f"'{text}" for text in texts), 'a,"b";=c\nd']
    assert main(["metrics", "--format", "jsonl", "--name", "=name", "--attempt", "1"]) == 0
    assert [json.loads(line)["values"] for line in capsys.readouterr().out.splitlines()] == [r.values for r in first]
    for option, value, known in (
        ("--name", "los", "=name, loss, step"),
        ("--rank", "3", "0, 1"),
        ("--attempt", "9", "1"),
    ):
        assert main(["metrics", option, value]) == 102
        out, err = capsys.readouterr()
        assert (out, err.endswith(f"with values: {known}\n")) == ("", True)


@pytest.mark.parametrize(
    ("strategy", "arguments", "message"),
    [
        ("trainer", "--step 1", "--step needs checkpoints that zrun writes"),
        ("ddp", "--step 99999", "the complete ones are at steps"),
        ("ddp", "--skip-batches 5-6", "needs --step"),
        ("ddp", "--step 5 --skip-batches 9-7", "not a range of steps"),
        ("ddp", "--step 5 --skip-batches 5-7", "already trained on the batch of step 5"),
        ("ddp", "--step 0 --skip-batches 1-999999999999", "at most 5000 batches"),
    ],
)
def test_a_rollback_that_cannot_work_changes_nothing(open_run, capsys, strategy, arguments, message):
    folder = open_run(strategy)
    before = {path: path.stat().st_mtime_ns for path in folder.root.rglob("*")}
    assert main(["resume", *arguments.split()]) != 0
    assert message in capsys.readouterr().err
    assert {path: path.stat().st_mtime_ns for path in folder.root.rglob("*")} == before


def test_steps_are_converted_to_batches_around_those_skipped_before(open_run):
    folder = open_run("ddp")
    step, verdict = newest_complete(folder.checkpoints), json.loads(folder.verdict_file.read_text())
    verdict |= {"quarantined": [f"e0-s{step + 1:06d}-00000000"], "skipped_on_request": [f"s{step + 4:06d}"]}
    folder.verdict_file.write_text(json.dumps(verdict))
    options = rollback_options(find(None), step, f"{step + 2}-{step + 4}")
    assert options == {"step": step, "skip": [step + 3, step + 5, step + 6]}
