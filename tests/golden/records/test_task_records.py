"""The records of srun's tasks and of a script's set-ups, spelled out as they were first written."""

import pytest

from zrun.core import env
from zrun.core.ipc.command_folder import CommandContext
from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import RunFolder
from zrun.core.task_files import task_number_file
from zrun.formats import set_ups
from zrun.watch.rank.context import RankContext
from zrun.worker.command.tasks import resuming
from zrun.worker.startup import seeds

FILES = {
    "task-number": "3",
    "tasks/f6ff149cb0001f7290ad2186ab37f425": "",
    "tasks/own-job-1": "train-0fc64f",
    "set-ups/ended_2_1700000000_1700000042": "",
    "set-ups/kept_3_76903c8a339e832a": "",
    "set-ups/began_4": "",
    "set-ups/changed_4_1_f27a8f7f34f0ff55_1700000100000000000": "",
}


@pytest.fixture
def run(tmp_path):
    for name, text in FILES.items():
        file = tmp_path / "train-ranks-123456" / name
        file.parent.mkdir(0o700, exist_ok=True)
        file.write_text(text)
    return RunFolder(tmp_path / "train-ranks-123456")


def test_a_command_finds_its_joined_run(run):
    context = CommandContext(["train.py"], "train", "/project", str(run.root.parent), "python")
    assert resuming.find_run(context, resuming.command_key(context, ["train.py"], "/project")) == run


def test_a_rank_finds_the_job_that_has_seeded_it(run, monkeypatch):
    monkeypatch.setenv(env.RUN_DIR, str(run.root))
    monkeypatch.setenv(env.PLACE, "{}")
    assert seeds._read_own_job(RankContext(1, 2, 2, RankSettings())) == "train-0fc64f"


def test_a_run_names_its_task(run):
    assert task_number_file(run).read_text() == "3"


def test_an_earlier_set_up_is_known(run):
    assert set_ups.read(run) == [(2, 1700000000, 1700000042)]


def test_a_file_that_was_read_too_early_is_known(run):
    assert list(set_ups.read_beginnings(run)) == [4]
    assert set_ups.read_changes(run) == [(4, 1, set_ups.digest("/project/port"), 1700000100000000000)]
