"""An error makes the tracker miss file operations, so a later attempt must not rely on what the ledger lacks."""

import errno
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.tracking_guard import MAX_STORAGE_ERRORS

__all__ = ["install", "start"]

pytestmark = pytest.mark.disables_hooks

STALE = OSError(errno.ESTALE, "Stale file handle")
LAYOUTS = {
    "folders": ("step-{}/model.pt", "step-{}/optimizer.pt"),
    "flat": ("model-{}.pt", "optimizer-{}.pt"),
    "in-place": ("last/model.pt", "last/optimizer.pt"),
}


@pytest.fixture(params=[STALE, KeyError("bug")], ids=["storage", "own-error"])
def error(request):
    return request.param


@contextmanager
def failing_tracker(error=STALE):
    def fail(_event):
        raise error

    listeners = hooks.installed_tracker().listeners
    listeners.insert(0, fail)
    yield
    listeners.remove(fail)


def warnings_of(attempt):
    return attempt.of(RankEventKind.WARNING, "message")


def save_model(attempt, layout, step):
    path = Path(LAYOUTS[layout][0].format(step))
    path.parent.mkdir(exist_ok=True)
    attempt.save(path)


def save_optimizer(attempt, layout, step):
    torch.save(attempt.optimizers[0].state_dict(), path := Path(LAYOUTS[layout][1].format(step)))
    return path


def begin_second_save(start, layout):
    """Return an attempt that has saved step 5, and the model of step 10."""
    attempt = start(1).train(5)
    save_model(attempt, layout, 5)
    save_optimizer(attempt, layout, 5)
    save_model(attempt.train(5), layout, 10)
    return attempt


def test_a_replaced_checkpoint_is_not_taken_for_the_recorded_one(start, capsys, error):
    first = start(1).train(5).save().train(5)
    with failing_tracker(error):
        first.save()
    first.train(2)

    second = start(2).load().train(3)
    assert second.outcome == ([5], [], [])
    assert "The resume is unchecked, and its step may be higher than 5" in capsys.readouterr().err
    second.save().train()
    assert start(3).load().train().outcome == ([8], [True], [])


def test_a_checkpoint_that_zrun_chooses_for_a_framework_does_not_end_the_job(start, error):
    first = start(1).train(5).save().train(5)
    with failing_tracker(error):
        first.save()
    second = start(2)
    hooks.expect_resume("last.pt")
    assert second.load().train(30).outcome == ([], [], [])  # a framework reports the step itself


def test_a_later_attempt_may_replace_it_too(start, error):
    start(1).train(5).save().train()
    second = start(2).load().train(5)
    with failing_tracker(error):
        second.save()
    assert start(3).load().train(3).outcome == ([5], [], [])


def test_the_miss_is_recorded_once_the_storage_is_back(start, monkeypatch, error):
    def fail(*_):
        raise STALE

    first = start(1).train(5).save().train(5)
    with monkeypatch.context() as outage, failing_tracker(error):
        outage.setattr(Ledger, "_write_once", fail)
        first.save()
    first.train(2)
    assert start(2).load().train(3).outcome == ([5], [], [])


@pytest.mark.parametrize(("without", "outcome"), [("", ([5], [True], [])), ("1.", ([5], [False], ["weights-differ"]))])
def test_the_saves_of_other_ranks_are_still_checked(start, without, outcome):
    start(1).train(5).save().train()
    other = start(1, rank=1, world_size=2).train(6)
    with failing_tracker():
        other.save("random-state-1.pt")
    assert start(2).load(without=without).train().outcome == outcome


def test_the_saves_after_an_outage_are_tracked(start):
    first = start(1).train(5).save("5.pt").train(5)
    with failing_tracker():
        first.save("10.pt").train(5).save("15.pt")
    first.train(5).save("20.pt")
    for step in (5, 10, 15):
        Path(f"{step}.pt").unlink()
    first.train()
    (warning,) = warnings_of(first)
    assert "has missed a file operation" in warning

    second = start(2)
    assert Path(hooks.installed_tracker().handover.newest.path).name == "20.pt"
    assert second.load("20.pt").train().outcome == ([20], [True], [])


def test_a_mount_that_stays_away_does_not_slow_the_script_for_good(start):
    first = start(1).train()
    with failing_tracker():
        for _ in range(MAX_STORAGE_ERRORS + 1):
            first.save()
    assert hooks.current() is None
    assert "checkpoint tracking was disabled" in warnings_of(first)[-1]
    (warning,) = warnings_of(start(2))
    assert "tracking had ended after step 1" in warning
    assert warnings_of(start(3)) == []


def test_a_load_that_was_missed_is_not_reported_as_a_start_over(start):
    start(1).train(5).save().train()
    second = start(2)
    with failing_tracker():
        second.load()
    second.train(30).save()
    assert second.of(RankEventKind.RESUME_RISK, "code") == []


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("further_steps", [0, 2])
def test_a_whole_save_with_a_missed_file_stays_the_newest(start, error, layout, further_steps):
    first = begin_second_save(start, layout)
    with failing_tracker(error):
        path = save_optimizer(first, layout, 10)
    first.train(further_steps)

    second = start(2)
    newest = hooks.installed_tracker().handover.newest
    assert path.exists()
    assert not [warning for warning in warnings_of(second) if "cut off" in warning]
    assert (newest.step, newest.is_export) == (10, False)


@pytest.mark.parametrize("layout", ["folders", "flat"])
@pytest.mark.parametrize("is_begun", [False, True])
@pytest.mark.parametrize("further_steps", [0, 2])
def test_a_save_that_the_outage_has_cut_off_is_set_aside(start, layout, is_begun, further_steps):
    first = begin_second_save(start, layout)
    with failing_tracker():
        path = save_optimizer(first, layout, 10)
        if is_begun:
            path.write_bytes(path.read_bytes()[:100])
        else:
            path.unlink()
    first.train(further_steps)

    (warning,) = warnings_of(start(2))
    assert "the save after step 10 was cut off and lacks optimizer" in warning
    assert not Path(LAYOUTS[layout][0].format(10)).exists()
    assert hooks.installed_tracker().handover.newest.step == 5


def test_a_later_save_that_a_kill_cuts_off_is_still_recognized(start):
    first = begin_second_save(start, "folders")
    with failing_tracker():
        save_optimizer(first, "folders", 10)
    save_model(first.train(5), "folders", 15)
    shutil.rmtree("step-5")

    (warning,) = warnings_of(start(2))
    assert "the save after step 15 was cut off and lacks optimizer.pt" in warning
    assert hooks.installed_tracker().handover.newest.step == 10


def test_the_load_of_a_save_whose_files_were_all_missed_is_a_resume(start):
    first = start(1).train(5)
    save_model(first, "folders", 5)
    save_optimizer(first, "folders", 5)
    first.train(5)
    Path("step-10").mkdir()
    with failing_tracker():
        first.save("step-10/model.pt")
        save_optimizer(first, "folders", 10)
    first.train(2)
    assert start(2).load("step-10/model.pt").train(30).outcome == ([10], [], [])
