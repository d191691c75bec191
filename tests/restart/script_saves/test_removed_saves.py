"""When zrun restores its state, the saves that the restarted set-up has removed are back."""

import shutil
from pathlib import Path

import pytest
from tests.support.restart.handover import FOLDERS, run
from tests.support.restart.output_files import contents, write
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.restart.script_saves import hooks
from zrun.watch.steps.training import training_of

__all__ = ["install", "start"]


@pytest.fixture
def saved(start):
    first = start(1)
    hooks.current().ledger.append("training", call={})
    run(first, *FOLDERS)
    write("out/checkpoint-2/merges.txt")
    return contents()


def clear(attempt):
    shutil.rmtree("out", ignore_errors=True)
    return attempt


def restore(attempt, step):
    training_of(attempt.rank).continue_after(step)
    hooks.current().resumed_elsewhere()
    assert attempt.train().outcome[2] == []


def test_the_saves_return_after_every_restart(start, saved):
    for number in (2, 3):
        restore(clear(start(number)), 5)
        assert contents() == saved
    assert not [path for path in Path("run/preserved").rglob("*") if path.is_file()]


def test_they_return_although_the_attempt_that_removed_them_was_killed(start, saved):
    clear(start(2))
    restore(clear(start(3)), 5)
    assert contents() == saved


def test_a_save_after_the_restored_step_stays_in_the_store(start, saved):
    restore(clear(start(2)), 3)
    assert list(Path("out").iterdir()) == [Path("out/checkpoint-2")]
    assert Path("run/preserved/attempt-1/out/checkpoint-4/model.pt").read_bytes() == saved["out/checkpoint-4/model.pt"]


@pytest.mark.usefixtures("saved")
def test_what_the_training_deletes_later_stays_deleted(start):
    restore(clear(start(2)), 5)
    shutil.rmtree("out/checkpoint-2")
    restore(clear(start(3)), 6)
    assert list(Path("out").iterdir()) == [Path("out/checkpoint-4")]


@pytest.mark.usefixtures("saved")
def test_nothing_returns_to_a_training_that_has_started_over(start):
    clear(start(2)).train(6)
    restore(clear(start(3)), 6)
    assert contents() == {}
