"""`zrun ls --metric`."""

import json
from itertools import count

import pytest

from zrun.cli.main import main
from zrun.client import registry
from zrun.formats import line_blocks
from zrun.formats.metrics import last_values
from zrun.formats.metrics.records import Record, list_files

_clock = count(1)


def report(run, step, values, *, attempt=1, rank=0, node="n0"):
    run.metrics.mkdir(exist_ok=True)
    now = next(_clock)
    with run.node_metrics(node).open("ab") as file:
        file.write(Record(now, attempt, rank, step, now, values).to_line())


def test_each_run_has_its_last_value(make_run, capsys):
    runs = [make_run(f"{name}-0000aa", state="SUCCEEDED") for name in "cba"]
    report(runs[2], 10, {"eval_loss": 2.0})
    report(runs[2], 20, {"eval_loss": 1.23456, "tokens": 1234567})
    report(runs[2], 21, {"loss": 9.0, "best_eval_loss": 0.5, "note": '"eval_loss":'})
    report(runs[1], 5, {"eval_loss": "nan"})

    assert main(["ls", "--metric", "eval_loss", "--json"]) == 0
    assert [row["metrics"]["eval_loss"] for row in json.loads(capsys.readouterr().out)] == [
        {"value": 1.23456, "step": 20, "attempt": 1},
        {"value": "nan", "step": 5, "attempt": 1},
        None,
    ]
    assert main(["ls", "--metric", "eval_loss", "--metric", "tokens", "--metric", "eval_loss"]) == 0
    head, *lines = capsys.readouterr().out.splitlines()
    assert head.lower().split()[4:7] == ["eval_loss", "tokens", "attempt"]
    assert [line.split()[4:6] for line in lines] == [["1.235", "1234567"], ["nan", "-"], ["-", "-"]]


def test_a_missing_value_is_explained(make_run, tmp_path, capsys):
    report(make_run("a-0000aa", state="SUCCEEDED"), 1, {"loss": 1.0})
    registry.register("far-0000aa", "far", (tmp_path / "far-0000aa"))
    (tmp_path / "far-0000aa").mkdir()
    assert main(["ls", "--metric", "los"]) == 0
    said = capsys.readouterr().err
    assert "no values of 'los'" in said
    assert "far-0000aa cannot be read" in said


@pytest.mark.parametrize("block", [100, 131, 1 << 16])
def test_the_newest_attempt_and_its_lowest_rank_count(make_run, monkeypatch, block):
    monkeypatch.setattr(line_blocks, "_BLOCK", block)
    run = make_run("a-0000aa")
    report(run, 90, {"é": 90}, node="lost")
    report(run, 40, {"é": 40}, attempt=2, rank=1)
    report(run, 50, {"é": 50}, attempt=2, rank=1)
    report(run, 50, {"é": 52}, attempt=2, rank=2)
    report(run, 50, {"é": 53}, attempt=2, rank=3, node="n1")
    for step in range(51, 99):
        report(run, step, {"loss": 1.0}, attempt=2)
    with run.node_metrics("n0").open("ab") as file:
        file.write(b'{"at":999,"attempt":2,"rank":0,"step":99,"n":1,"values":{"\\u00e9":1')
    assert last_values.find_last_record(list_files(run), "é").values == {"é": 50}
