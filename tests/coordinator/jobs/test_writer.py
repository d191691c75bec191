"""The background writer preserves order and isolates failing directories."""

import errno
import json
import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.simulation.loggers import make_log

from zrun.coordinator.jobs.writer import FileWriter


@pytest.fixture
def file_writer() -> Iterator[FileWriter]:
    made = FileWriter(make_log())
    yield made
    made.close()


def test_lines_handed_in_at_once_are_all_there_in_their_order(tmp_path: Path, file_writer: FileWriter) -> None:
    wait = threading.Event()

    def slow_disk() -> None:
        assert wait.wait(30)

    file_writer.after_all(slow_disk)
    for number in range(500):
        file_writer.append_line(tmp_path, tmp_path / f"{number % 2}.jsonl", str(number))
    wait.set()
    assert file_writer.drain(30)
    file_writer.append_line(tmp_path, tmp_path / "0.jsonl", "last")
    assert file_writer.drain(30)
    assert (tmp_path / "0.jsonl").read_text().split() == [*map(str, range(0, 500, 2)), "last"]
    assert (tmp_path / "1.jsonl").read_text().split() == [str(number) for number in range(1, 500, 2)]


def test_a_folder_that_comes_back_is_written_again(tmp_path: Path, file_writer: FileWriter) -> None:
    gone, here = tmp_path / "gone", tmp_path / "here"
    here.mkdir()
    for _ in range(2):
        file_writer.append_line(gone, gone / "events.jsonl", "lost")
        file_writer.append_line(here, here / "events.jsonl", "kept")
        assert file_writer.drain(30)
    assert not gone.exists(), "a folder that somebody removed is not made again"
    gone.mkdir()
    file_writer.append_line(gone, gone / "events.jsonl", "found")
    assert file_writer.drain(30)
    assert (gone / "events.jsonl").read_text() == "found\n"
    assert (here / "events.jsonl").read_text() == "kept\nkept\n"
    shutil.rmtree(gone)


def test_json_is_indented_for_people_and_reads_back_as_it_was(tmp_path: Path, file_writer: FileWriter) -> None:
    value = {"reason": "größer — ☂", "steps": [1, 2.5, None], "where": tmp_path, "none": [], "7": True}
    file_writer.put(tmp_path, tmp_path / "verdict.json", value)
    assert file_writer.drain(30)
    text = (tmp_path / "verdict.json").read_text()
    assert json.loads(text) == value | {"where": str(tmp_path)}
    assert '\n  "reason": "größer — ☂",\n' in text


@pytest.mark.parametrize("odd", ["half a character: \ud800", 2**70, {(1, 2): "a pair"}])
def test_an_unserializable_value_does_not_stop_the_writer(tmp_path: Path, file_writer: FileWriter, odd: object) -> None:
    file_writer.put(tmp_path, tmp_path / "odd.json", {"value": odd})
    file_writer.put(tmp_path, tmp_path / "next.json", {"value": 1})
    assert file_writer.drain(10)
    assert json.loads((tmp_path / "next.json").read_text()) == {"value": 1}
    if not isinstance(odd, dict):
        assert json.loads((tmp_path / "odd.json").read_text()) == {"value": odd}


def test_lines_partly_written_to_a_full_disk_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    logged = []
    file_writer = FileWriter(make_log(logged))
    real, room = os.write, [10]

    def write(handle: int, data: bytes) -> int:
        if not room[0]:
            raise OSError(errno.ENOSPC, "No space left on device")
        taken = real(handle, data[: room[0]])
        room[0] -= taken
        return taken

    monkeypatch.setattr("zrun.core.host.private_files.os.write", write)
    file_writer.append_line(tmp_path, tmp_path / "events.jsonl", "longer than there is room")
    assert file_writer.drain(10)
    monkeypatch.undo()
    file_writer.close()
    assert [event for event, _ in logged] == ["run directory cannot be written; continuing without run files"]
