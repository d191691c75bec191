"""The metric time series is bounded and accurate, and survives a restart."""

import json
import math
from pathlib import Path
from typing import Any

import pytest
from tests.coordinator.conftest import rows

from zrun.coordinator.jobs.series import FILE, MAX_POINTS, Series
from zrun.coordinator.jobs.writer import FileWriter
from zrun.core.ipc.heartbeat import Phase
from zrun.core.run_dir import RunFolder


@pytest.fixture
def file_writer() -> Any:
    one = FileWriter(None)
    yield one
    one.close()


def test_a_long_job_keeps_a_bounded_number_of_points_from_its_beginning_to_its_end(
    tmp_path: Path, file_writer: FileWriter
) -> None:
    series = Series(RunFolder(tmp_path / "gpt2-0001"), file_writer)
    for second in range(20_000):
        series.sample(float(second), 1, rows(second + 2), {"loss": 5.0 - second / 10_000})
    told = series.to_dict()["columns"]
    assert MAX_POINTS / 2 <= len(told["at_s"]) <= MAX_POINTS
    assert told["step"][0] < 100
    assert told["step"][-1] > 19_900
    assert told["loss"] == sorted(told["loss"], reverse=True)
    assert {len(values) for values in told.values()} == {len(told["at_s"])}


def test_a_late_or_missing_metric_leaves_a_gap(tmp_path: Path, file_writer: FileWriter) -> None:
    series = Series(RunFolder(tmp_path / "gpt2-0001"), file_writer)
    series.sample(1.0, 1, b"", {})
    series.sample(2.0, 1, rows(2), {"loss": math.nan, "note": "text"})
    series.sample(3.0, 1, rows(3), {"loss": 2.0, "accuracy": 0.5})
    told = series.to_dict()["columns"]
    assert (told["loss"], told["accuracy"]) == ([None, 2.0], [None, 0.5])
    assert "note" not in told


def test_time_in_saves_is_counted_and_all_of_it_is_there_after_a_restart(
    tmp_path: Path, file_writer: FileWriter
) -> None:
    folder = RunFolder(tmp_path / "gpt2-0001")
    folder.root.mkdir()
    series = Series(folder, file_writer)
    for at in (1.0, 1.25, 1.5):
        series.sample(at, 1, rows(5, phase=Phase.SAVE), {"loss": 1.5})
    series.save(1.5, over=False)
    assert file_writer.drain(10)
    again = Series(folder, file_writer)
    assert (again.saving_s, again.newest()) == (0.5, series.newest())
    (folder.root / FILE).write_text(json.dumps({"every_s": 1, "saving_s": 0, "columns": {"at_s": [1], "step": []}}))
    assert Series(folder, file_writer).newest() == {}, "a file of another make is no harm"
