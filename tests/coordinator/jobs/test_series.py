"""The metric time series is bounded and accurate, and survives a restart."""

import json
import math
from dataclasses import astuple
from pathlib import Path
from typing import Any

import pytest
from tests.coordinator.conftest import rows

from zrun.coordinator.jobs.series import FILE, Series, read_loss
from zrun.coordinator.jobs.writer import FileWriter
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.time_account import Account, Part, pack_accounts
from zrun.core.run_dir import RunFolder
from zrun.formats.metrics.points import MAX_CHARTS, MAX_POINTS, Point, Summary
from zrun.wire.metrics import ChartData, LastLoss
from zrun.wire.report import GpuReading, Vitals


@pytest.fixture
def file_writer() -> Any:
    one = FileWriter(None)
    yield one
    one.close()


@pytest.mark.parametrize("values", [[3.0], [4.0, 1.0, 1.0, 2.0], [math.nan, 2.0, math.inf, 4.0], [math.nan], []])
def test_summarizing_values_together_equals_adding_them_one_by_one(values) -> None:
    added = sum(map(Summary.of, values), Summary())
    assert astuple(Summary.of_all(values)) == pytest.approx(astuple(added))


def test_a_long_job_keeps_a_bounded_number_of_points_from_its_beginning_to_its_end(
    tmp_path: Path, file_writer: FileWriter
) -> None:
    series = Series(RunFolder(tmp_path / "gpt2-0001"), file_writer)
    for second in range(20_000):
        series.sample(float(second), 1, rows(second + 2))
        report(series, second + 2, loss=5.0 - second / 10_000)
    told = series.to_dict()["columns"]
    assert MAX_POINTS / 2 <= len(told["at_s"]) <= MAX_POINTS
    assert told["step"][0] < 100
    assert told["step"][-1] > 19_900
    assert told["loss"] == sorted(told["loss"], reverse=True)
    assert {len(values) for values in told.values()} == {len(told["at_s"])}


def test_a_late_or_missing_metric_leaves_a_gap(tmp_path: Path, file_writer: FileWriter) -> None:
    series = Series(RunFolder(tmp_path / "gpt2-0001"), file_writer)
    series.sample(1.0, 1, b"")
    report(series, 2, loss=math.nan)
    report(series, 3, loss=2.0, accuracy=0.5)
    told = series.to_dict()["columns"]
    assert (told["loss"], told["accuracy"]) == ([None, 2.0], [None, 0.5])


def test_time_in_saves_is_counted_and_all_of_it_is_there_after_a_restart(
    tmp_path: Path, file_writer: FileWriter
) -> None:
    folder = RunFolder(tmp_path / "gpt2-0001")
    folder.root.mkdir()
    series = Series(folder, file_writer)
    report(series, 5, loss=1.5)
    for at in (1.0, 1.25, 1.5):
        series.sample(at, 1, rows(5, phase=Phase.SAVE))
        series.sample_saves(at, 1, [Account(0, 5, 1.0, (0.0,) * len(Part))], is_stalled=False)
    series.save(1.5, over=False)
    assert file_writer.drain(10)
    again = Series(folder, file_writer)
    assert (again.save_time.seconds, again.newest()) == ({1: 0.5}, series.newest())
    (folder.root / FILE).write_text(json.dumps({"every_s": 1, "saving_s": 0, "columns": {"at_s": [1], "step": []}}))
    assert Series(folder, file_writer).newest() == {}, "a file of another make is no harm"


def report(series: Series, step: int, attempt: int = 1, **values: float) -> None:
    point = Point(attempt, step, 0.0, {name: Summary.of(value) for name, value in values.items()})
    loss = LastLoss(step, "loss", values["loss"]) if "loss" in values else None
    series.add_reported(attempt * 1000 + step / 100, ChartData("gpt2-0001", attempt, [point], loss))


def test_extremes_and_rare_values_survive_downsampling_and_a_restart(tmp_path: Path, file_writer: FileWriter) -> None:
    series = Series(RunFolder(tmp_path), file_writer)
    spikes = {777: 1000.0, 5151: 2000.0, 9233: -5.0}
    for step in range(1, 10_001):
        report(series, step, loss=math.nan if step > 9900 else spikes.get(step, 2.0))
        if step % 1000 == 0:
            report(series, step, accuracy=step / 10_000)
    series.save(0.0, over=True)
    assert file_writer.drain(60)
    again = Series(RunFolder(tmp_path), file_writer)
    assert again.to_dict() == series.to_dict()
    columns, width = again.to_dict()["columns"], again.to_dict()["steps_per_point"]
    assert len(columns["step"]) <= MAX_POINTS

    def present(name: str) -> dict[int, float]:
        return {
            step // width: value
            for step, value in zip(columns["step"], columns[name], strict=True)
            if value is not None
        }

    assert present("loss:max") == {777 // width: 1000, 5151 // width: 2000, 9233 // width: 2}
    assert min(present("loss:min").values()) == -5
    assert present("accuracy") == {step // width: step / 10_000 for step in range(1000, 10_001, 1000)}
    assert sum(present("loss:non_finite").values()) == 100
    assert read_loss(RunFolder(tmp_path)) == again.loss == {"name": "loss", "step": 10_000, "value": "nan", "rank": 0}
    report(again, 9001, attempt=2, loss=1.5)
    assert again.loss == {"name": "loss", "step": 9001, "value": 1.5, "rank": 0}


def test_ranks_meet_in_one_point_and_the_latest_values_are_not_repeated(
    tmp_path: Path, file_writer: FileWriter
) -> None:
    series = Series(RunFolder(tmp_path), file_writer)
    for loss in (1.0, 3.0):
        report(series, 5, loss=loss, at_s=7.0)
    series.sample(2000.0, 1, rows(6))
    report(series, 6, **{f"m{number}": 1.0 for number in range(2 * MAX_CHARTS)})
    told = series.to_dict()
    assert [told["columns"][name] for name in ("step", "loss", "loss:min", "loss:max")] == [
        [5, 6],
        [2, None],
        [1, None],
        [3, None],
    ]
    assert told["columns"]["at_s"][0] == 1000.05, "a metric cannot take the place of an axis"
    assert (told["omitted"], sum(name.startswith("m") for name in told["columns"])) == (True, MAX_CHARTS - 1)


def test_countless_attempts_stay_bounded(tmp_path: Path, file_writer: FileWriter) -> None:
    series = Series(RunFolder(tmp_path), file_writer)
    for attempt in range(1, MAX_POINTS + 20):
        report(series, 1, attempt, loss=1.0)
    attempts = series.to_dict()["columns"]["attempt"]
    assert (len(attempts), attempts[-1]) == (MAX_POINTS, MAX_POINTS + 19)


def test_usage_covers_only_the_gpus_of_the_job(tmp_path: Path, file_writer: FileWriter) -> None:
    series = Series(RunFolder(tmp_path), file_writer)
    gpus = tuple(GpuReading(index, busy, 100 * index, 1000) for index, busy in enumerate([0.0, 0.5, None, 1.0]))
    series.sample_usage(3.0, 1, [(Vitals(memory_bytes=900, memory_free_bytes=200, gpu_readings=gpus), (1, 2, 3), None)])
    usage = {name: values[0] for name, values in series.to_dict()["usage"].items()}
    assert (usage["gpu_utilization"], usage["gpu_utilization:min"]) == (0.75, 0.5)
    assert (usage["gpu_memory_bytes:max"], usage["node_memory_bytes"]) == (300, 700)


@pytest.mark.parametrize(("last", "loss"), [(2.5, {"name": "loss", "step": 30, "value": 2.5}), (None, None)])
def test_the_file_of_a_release_is_read(tmp_path: Path, file_writer: FileWriter, last: Any, loss: Any) -> None:
    """Such a file has a gap for NaN, so the last finite sample is not the last loss."""
    columns = {"at_s": [1.0, 1.5], "attempt": [1, 1], "step": [10, 30], "step_s": [0.1, None], "loss": [3.0, last]}
    (tmp_path / FILE).write_text(json.dumps({"every_s": 0.5, "saving_s": 0.0, "columns": columns}))
    series = Series(RunFolder(tmp_path), file_writer)
    assert (series.to_dict()["columns"], series.loss) == (columns, loss)


def test_the_speed_is_in_wall_time_and_of_the_last_half_hour_of_one_attempt(tmp_path, file_writer):
    series = Series(RunFolder(tmp_path), file_writer)
    series.sample(0.0, 1, rows(1, step_s=0.0))
    series.sample(300.0, 1, rows(2))
    assert series.speed_meter.steps_per_s is None
    for step in range(3, 1003):  # each reports 50 ms, takes 0.5 s, and every hundredth is followed by an evaluation
        series.sample(300 + (step - 2) / 2 + 50 * ((step - 2) // 100), 1, rows(step))
    assert series.speed_meter.steps_per_s == 1.0
    for step in range(1003, 2000):
        series.sample(1300 + 4 * (step - 1002), 1, rows(step))
    assert series.speed_meter.steps_per_s == 0.25
    series.sample(6000.0, 2, b"")
    assert series.speed_meter.steps_per_s is None
    series.sample(6010.0, 2, rows(3000))
    series.sample(6020.0, 2, rows(3050))
    assert series.speed_meter.steps_per_s == 5.0


def test_the_step_time_agrees_with_the_speed_if_a_callback_takes_most_of_it(tmp_path, file_writer):
    series = Series(RunFolder(tmp_path), file_writer)
    for attempt, steps in ((1, range(4, 40, 4)), (2, range(60, 100, 4))):
        for step in steps:
            account = Account(0, step - 1, 0.25 * (step - steps[0]), (0.0,) * len(Part))
            series.sample(0.25 * step, attempt, rows(step, step_s=0.025), pack_accounts({0: account}))
    assert series.speed_meter.steps_per_s == 4.0
    assert series.to_dict()["columns"]["step_s"] == [None, *[0.25] * 8, None, *[0.25] * 9]
