"""A launch is recognized although a tool picks new ports, files and names, and not if anything else has changed."""

import os

import pytest
from msgspec.structs import replace

from zrun.launch.launch_record import LaunchRecord, describe

STARTED = 1e9


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("new-a.yaml", "new-b.yaml", "old-a.yaml", "old-b.yaml"):
        (tmp_path / name).write_text("settings")
        if name.startswith("old"):
            os.utime(name, (STARTED - 1, STARTED - 1))
    (tmp_path / "dir-a").mkdir()
    (tmp_path / "dir-b").mkdir()


def record(arguments, allocation=""):
    return LaunchRecord("command", "files", describe(["train.py", *arguments.split()], STARTED, allocation), 0, 0, "")


@pytest.mark.parametrize(
    ("before", "now", "is_same", "has_same_results"),
    [
        ("--lr 1", "--lr 1", True, True),
        ("--lr 1", "--lr 2", False, False),
        ("--steps 20000", "--steps 30000", False, False),
        ("--report 20000", "--report 30000", False, False),
        ("--master_port 20000", "--master_port 30000", True, True),
        ("--url=tcp://host:20000", "--url=tcp://host:30000", True, True),
        ("--config new-a.yaml", "--config new-b.yaml", True, True),
        ("--config old-a.yaml", "--config old-b.yaml", False, False),
        ("--out dir-a", "--out dir-b", True, False),
        ("--out out/20260101-1200", "--out out/20260102-0900", True, False),
    ],
)
def test_which_words_may_differ(before, now, is_same, has_same_results):
    assert record(now).is_same_launch(record(before)) == is_same
    assert record(now).has_same_results(record(before)) == has_same_results


def test_a_name_may_hold_the_allocation():
    assert record("--name run-4712", "4712").is_same_launch(record("--name run-4711", "4711"))
    assert not record("--lr 0.2", "2").is_same_launch(record("--lr 0.1", "1"))


@pytest.mark.parametrize("change", [{"number": 1}, {"command_files": "edited"}, {"command": "another"}])
def test_a_temporary_file_counts_only_for_the_same_step_of_an_unedited_command(change):
    assert not replace(record("new-b.yaml"), **change).is_same_launch(record("new-a.yaml"))


def test_a_repeated_launch_is_another_one():
    assert not replace(record("--lr 1"), repetition=1).is_same_launch(record("--lr 1"))
