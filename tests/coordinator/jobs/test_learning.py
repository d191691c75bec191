"""Learned timings survive a coordinator restart; a file from another job is ignored."""

import json
from pathlib import Path
from typing import Any

import pytest

from zrun.coordinator.jobs.timing import EVERY_S, FILE, TimingStore
from zrun.coordinator.jobs.writer import FileWriter
from zrun.core.run_dir import RunFolder
from zrun.decisions.hang.timeouts import LearnedTimings
from zrun.spec.job import JobSpec, Watchdog

SPEC = JobSpec("toy", ["train.py"])
TAUGHT = LearnedTimings(step_s=0.25, warm_s=3.0, phases_s={"eval": 12.5, "own:tokenize": 90.0}, pauses_s=(4.0, 6.5))


@pytest.fixture
def file_writer() -> Any:
    made = FileWriter(None)
    yield made
    made.close()


def taught(tmp_path: Path, file_writer: FileWriter, spec: JobSpec = SPEC) -> TimingStore:
    return TimingStore(RunFolder(tmp_path), file_writer, spec)


def test_learned_timings_are_reloaded(tmp_path: Path, file_writer: FileWriter) -> None:
    taught(tmp_path, file_writer).save(TAUGHT, SPEC, 10.0)
    assert file_writer.drain(5)
    assert taught(tmp_path, file_writer).learned_timings == TAUGHT


def test_learned_timings_are_checked_periodically(tmp_path: Path, file_writer: FileWriter) -> None:
    learning = taught(tmp_path, file_writer)
    assert learning.due(0.0)
    learning.save(TAUGHT, SPEC, 10.0)
    assert not learning.due(10.0 + EVERY_S / 2)
    assert learning.due(10.0 + EVERY_S)


def test_other_limits_do_not_change_a_jobs_pace_and_another_script_does(
    tmp_path: Path, file_writer: FileWriter
) -> None:
    taught(tmp_path, file_writer).save(TAUGHT, SPEC, 10.0)
    assert file_writer.drain(5)
    assert (
        taught(tmp_path, file_writer, JobSpec("toy", ["train.py"], watchdog=Watchdog(step_s=9.0))).learned_timings
        == TAUGHT
    )
    assert taught(tmp_path, file_writer, JobSpec("toy", ["train.py", "--big"])).learned_timings is None


@pytest.mark.parametrize(
    "change",
    [
        {"step_s": "x"},
        {"step_s": -1.0},
        {"step_s": float("inf")},
        {"phases_s": [1]},
        {"pauses_s": None},
        {"warm_s": None},
    ],
)
def test_an_invalid_timings_file_is_ignored(tmp_path: Path, file_writer: FileWriter, change: dict[str, Any]) -> None:
    taught(tmp_path, file_writer).save(TAUGHT, SPEC, 10.0)
    assert file_writer.drain(5)
    path = tmp_path / FILE
    path.write_text(json.dumps(json.loads(path.read_text()) | change))
    assert taught(tmp_path, file_writer).learned_timings is None
    path.write_text("{")
    assert taught(tmp_path, file_writer).learned_timings is None
