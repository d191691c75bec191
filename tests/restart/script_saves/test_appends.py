"""Only the script's own data files keep it from being restarted, and a restart names its other open files."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core import env
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.injected_faults import Drill
from zrun.restart.script_saves.appends import Appends
from zrun.watch.process.file_events import FileEvent, Operation

__all__ = ["install", "start"]


def test_zruns_own_files_are_not_the_scripts_data(tmp_path, monkeypatch):
    monkeypatch.setenv(env.RUN_DIR, str(tmp_path / "run"))
    monkeypatch.setenv(env.SPOOL_DIR, str(tmp_path / "spool"))
    monkeypatch.setenv(env.DRILL, Drill(str(tmp_path / "drill")).to_json())
    reported = []
    rank = SimpleNamespace(note=lambda _kind, path, **_: reported.append(path), pollers=[])
    appends = Appends(rank, on_metrics=lambda *_: None)
    for name in ("run/saves.jsonl", "spool/rank-0.err", "drill/traces/job/attempt-1.rank-0.jsonl", "spool.csv"):
        appends.on_event(FileEvent(Operation.EXTEND, tmp_path / name, os.O_WRONLY | os.O_APPEND))
    assert reported == [str(tmp_path / "spool.csv")]


@pytest.mark.parametrize(
    ("path", "is_data"),
    [
        ("/job/rows.jsonl", True),
        ("/job/out.txt", False),
        ("/job/train.o4711", False),
        ("/job/logs/scores.csv", True),
        ("/job/train.log", False),
        ("/job/train_log.txt", False),
        ("/job/logs/12.txt", False),
        ("/job/slurm-12.out", False),
        ("", False),
    ],
)
def test_redirected_standard_output_is_appended_to_if_it_is_a_table(monkeypatch, path, is_data):
    monkeypatch.setenv(env.STDOUT_FILE, path)
    reported = []
    rank = SimpleNamespace(note=lambda _kind, path, **_: reported.append(path))
    Appends(rank, on_metrics=lambda *_: None).report_standard_output()
    assert reported == [path] * is_data


@pytest.mark.parametrize(
    ("name", "text", "steps", "warned"),
    [
        ("translations.txt", "a row", 0, True),
        ("translations.txt", "", 0, False),
        ("out.txt", "a loss", 1, False),
        ("slurm-12.out", "a line", 0, False),
    ],
)
def test_a_rerun_names_any_other_file_to_which_it_has_printed(start, monkeypatch, name, text, steps, warned):
    monkeypatch.setenv(env.STDOUT_FILE, str(Path(name).absolute()))
    start(1).train(steps)
    Path(name).write_text(text)
    assert (name in " ".join(start(2, requested_attempt=1).of(RankEventKind.WARNING, "message"))) == warned


@pytest.mark.parametrize(("steps", "warned"), [(0, True), (1, False)])
def test_a_rerun_names_the_files_that_native_code_was_writing(start, steps, warned):
    first = start(1)
    with closing(sqlite3.connect("a.db")) as database, Path("a.out").open("w"):
        database.execute("create table scores (sample integer)")
        first.rank.poll(at_boundary=False)
    first.train(steps)
    warnings = " ".join(start(2).of(RankEventKind.WARNING, "message"))
    assert ("a.db" in warnings, "a.out" in warnings) == (warned, False)


@pytest.mark.parametrize("destroy", [Path.unlink, lambda path: path.write_text("step\n")])
def test_a_restart_keeps_the_metrics_that_it_destroys(start, destroy):
    first, metrics = start(1), Path("metrics.csv")
    metrics.write_text("step\n1\n2\n")
    first.train(2).save()
    second = start(2).load()
    destroy(metrics)
    assert Path("run/preserved/attempt-1/metrics.csv").read_text() == "step\n1\n2\n"
    assert second.train().outcome == ([2], [True], [])


def test_a_table_that_the_script_reads_back_is_not_kept(start):
    for number in (1, 2):
        attempt = start(number)
        Path("train.csv").write_text("x\n")
        Path("train.csv").read_text()
        assert attempt.train().outcome == ([], [], [])
    assert not Path("run/preserved").exists()
